//! The body of `GET /heartbeat`, and the query by which a standby pings.

use crate::document::document;
use crate::status::StatusDocument;
use hathi_dcs::{Lsn, MemberName, Timeline};
use hathi_model::heartbeat::{Detachment, Heartbeat};

/// The protocol to which a connection for pings changes. Each ping is then one byte, which the server sends back.
pub const PING_PROTOCOL: &str = "hathi-ping/1";
/// The bit of that byte that stands for `missed`. A primary that gives way inverts it in its answer. The other bits count the pings.
pub const MISSED_BIT: u8 = 1;

document! {
    /// What a member has done about a silent primary.
    pub struct HeartbeatDocument {
        scope: String,
        name: String,
        /// It acts as the owner of the leader lock.
        has_lease: bool,
        /// Its PostgreSQL is a primary, or may be one in a moment.
        #[cfg_attr(test, schemars(required))]
        may_write: Option<bool>,
        detachment?: Option<DetachmentDocument>,
        /// The primary that does not answer it.
        silent_primary?: Option<String>,
        /// The ping has failed the access checks, and does not count.
        refuses_ping?: bool,
        /// It has released the leader lock, or it has a lease from the store and neither relies on a failsafe promise nor
        /// asks for one.
        needs_no_promise?: bool,
        /// Its commits have stopped, and it leaves the leader lock to the standbys.
        gives_way?: bool,
    }
}

document! {
    /// The primary to which a standby confirms no more commits, and the end of the standby's WAL.
    pub struct DetachmentDocument {
        from: String,
        timeline: u32,
        location: u64,
    }
}

impl HeartbeatDocument {
    /// Describes the heartbeat of the member `name` of the cluster `scope`.
    pub fn new(scope: &str, name: &MemberName, heartbeat: Heartbeat) -> Self {
        let detachment = heartbeat.detachment.map(|it| DetachmentDocument {
            from: it.from.0,
            timeline: Timeline::to_wire(it.timeline),
            location: it.lsn.0,
        });
        Self {
            scope: scope.to_owned(),
            name: name.to_string(),
            has_lease: heartbeat.has_lease,
            may_write: Some(heartbeat.may_write),
            detachment,
            silent_primary: heartbeat.silent_primary.map(|name| name.0),
            refuses_ping: heartbeat.refuses_ping,
            needs_no_promise: heartbeat.needs_no_promise,
            gives_way: heartbeat.gives_way,
        }
    }
}

/// Reads the answer that is expected from the member `name` of the cluster `scope`; the status code does not matter.
/// Patroni answers with its status document. `None`: it is neither, or a stranger's.
pub fn parse_heartbeat(body: &[u8], scope: &str, name: &MemberName) -> Option<Heartbeat> {
    let document: HeartbeatDocument = serde_json::from_slice(body).ok()?;
    let Some(may_write) = document.may_write else {
        let status: StatusDocument = serde_json::from_slice(body).ok()?;
        let agent = status.patroni.as_ref()?;
        let is_meant = agent.scope.as_deref() == Some(scope)
            && agent.name.as_ref().is_none_or(|it| it == name.as_str());
        // The member's lease is unknown. A running primary keeps the others out of the election by its status.
        return is_meant.then(|| Heartbeat {
            has_lease: status.is_leading(),
            cannot_detach: true,
            ..Heartbeat::default()
        });
    };
    let detachment = document.detachment.map(|it| Detachment {
        from: MemberName(it.from),
        timeline: Timeline::from_wire(it.timeline),
        lsn: Lsn(it.location),
    });
    (document.scope == scope && document.name == name.as_str()).then(|| Heartbeat {
        has_lease: document.has_lease,
        may_write,
        cannot_detach: false,
        detachment,
        silent_primary: document.silent_primary.map(MemberName),
        refuses_ping: document.refuses_ping,
        needs_no_promise: document.needs_no_promise,
        gives_way: document.gives_way,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_member_that_is_meant_has_a_heartbeat() {
        let read = |body: &str| parse_heartbeat(body.as_bytes(), "s", &"b".into());
        let detachment =
            Some(Detachment { from: "a".into(), timeline: Some(Timeline(2)), lsn: Lsn(7) });
        let heartbeat = Heartbeat {
            detachment,
            silent_primary: Some("a".into()),
            refuses_ping: true,
            needs_no_promise: true,
            ..Heartbeat::default()
        };
        let sent_by = |scope, name: &str| {
            serde_json::to_string(&HeartbeatDocument::new(scope, &name.into(), heartbeat.clone()))
                .unwrap()
        };
        assert_eq!(read(&sent_by("s", "b")), Some(heartbeat.clone()));
        let patroni = |role: &str, name: &str| {
            format!(
                r#"{{"state":"running","role":"{role}","patroni":{{"scope":"s","name":"{name}"}}}}"#
            )
        };
        for (role, has_lease) in [("primary", true), ("replica", false)] {
            assert_eq!(
                read(&patroni(role, "b")),
                Some(Heartbeat { has_lease, cannot_detach: true, ..Heartbeat::default() })
            );
        }
        for stranger in [
            sent_by("t", "b"),
            sent_by("s", "c"),
            patroni("replica", "c"),
            "{}".into(),
            "<html>".into(),
        ] {
            assert_eq!(read(&stranger), None, "{stranger}");
        }
    }
}
