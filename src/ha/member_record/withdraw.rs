//! Withdrawal of a standby from synchronous replication before it stops or restarts, so that no
//! commit waits for it.

use crate::rules::sync::{active_record, is_excluded_by_site};
use futures::FutureExt;
use futures::stream::StreamExt;
use hathi_dcs::{Change, ClusterView, Deadline, Freshness, Member, MemberData, State, Unfit};
use hathi_model::ha_settings::HaSettings;
use hathi_model::ports::Ports;

/// The DCS is read again after this time, even without a change event.
const DCS_POLL_INTERVAL_MS: u64 = 2_000;

/// Marks a member that commits must not wait for. The tags are for a leader that runs Patroni.
pub fn exclude_from_sync(mut data: MemberData) -> MemberData {
    if data.fitness().to_confirm().is_err() {
        return data;
    }
    data.unfit = data.unfit.with([Unfit::Stopping]);
    data.tags.insert("nosync".into(), true.into());
    data.tags.insert("sync_priority".into(), 0.into());
    data
}

/// True if strict mode keeps this standby in `/sync`, because no other one can take its place.
/// A wait for its removal would only delay the stop by two `loop_wait`.
fn is_last_standby(settings: &HaSettings, view: &ClusterView) -> bool {
    let primary = view.status.current_site.as_deref();
    let may_replace = |member: &Member| {
        member.name != settings.me
            && Some(&member.name) != view.leader_name()
            && member.data.state == Some(State::Running)
            && member.data.fitness().to_confirm().is_ok()
            && !is_excluded_by_site(settings, view, primary, &member.name)
    };
    settings.synchronous.strict && !view.members.iter().any(may_replace)
}

/// Waits until `/sync` does not name this standby, at most for two `loop_wait`. The member record
/// with `nosync` is already written. A DCS that does not answer ends the wait.
pub async fn wait_until_unlisted(ports: &Ports) {
    let settings = ports.configuration.settings();
    if settings.nosync {
        return;
    }
    let end = ports.clock.now().plus(2 * settings.timing.loop_wait_ms());
    let mut changes = ports.dcs.watch();
    loop {
        let now = ports.clock.now();
        if now >= end {
            return;
        }
        let by = Deadline(now.plus(settings.timing.retry_timeout_ms())).earlier(Deadline(end));
        let Ok(view) = ports.dcs.load(Freshness::Latest, by).await else { return };
        let named = active_record(&settings, &view).is_some_and(|sync| {
            sync.value.names(&settings.me)
                && sync.value.leader.as_ref().is_none_or(|leader| *leader != settings.me)
        });
        if !named || view.leader.is_none() || is_last_standby(&settings, &view) {
            return;
        }
        let again = ports.clock.now().plus(DCS_POLL_INTERVAL_MS).min(end);
        let mut later = ports.clock.sleep_until(again).fuse();
        loop {
            futures::select_biased! {
                change = changes.next().fuse() => match change {
                    Some(Change::Sync | Change::Everything | Change::Leader) => break,
                    Some(_) => {}
                    None => { later.await; break; }
                },
                () = later => break,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::harness::{Scenario, member};

    #[test]
    fn the_last_standby_of_strict_mode_does_not_wait() {
        for (strict, other, expected) in [
            (true, r#"{"state":"running"}"#, false),
            (true, r#"{"state":"stopped"}"#, true),
            (true, r#"{"state":"running","tags":{"nosync":true}}"#, true),
            (false, r#"{"state":"stopped"}"#, false),
        ] {
            let scene = Scenario::replica();
            let (mut view, (mut settings, _)) = (scene.view(), scene.facts());
            settings.synchronous.strict = strict;
            view.members.retain(|member| member.name.as_str() != "c");
            view.members.push(member("c", other));
            assert_eq!(is_last_standby(&settings, &view), expected, "{strict} {other}");
        }
    }

    /// Patroni's leaders see the tag all the same.
    #[test]
    fn a_withdrawal_is_no_tag_of_the_operator() {
        let agent = r#""agent":{"volume":"v","mount":"m"}"#;
        for (tags, is_tagged) in [
            ("{}", false),
            (r#"{"nosync":false,"sync_priority":3}"#, false),
            (r#"{"nosync":true}"#, true),
            (r#"{"sync_priority":0}"#, true),
            (r#"{"nosync":true,"sync_priority":0}"#, true),
        ] {
            let data = MemberData::parse(&format!(r#"{{"tags":{tags},{agent}}}"#));
            let data = MemberData::parse(&exclude_from_sync(data).to_wire());
            assert_eq!(
                (data.fitness().to_confirm().is_err(), data.fitness().has(Unfit::Nosync)),
                (true, is_tagged),
                "{tags}"
            );
        }
    }
}
