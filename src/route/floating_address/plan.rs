//! Decides when the address is added, announced and removed.
//!
//! No socket and no clock in here: the caller says what arrived and when. All times are on this machine's
//! [`hathi_dcs::boottime`], which is also the agent's.

use super::neighbours::HardwareAddress;
use hathi_dcs::Millis;
use hathi_rest::traffic::TrafficDocument;

/// Linux rounds the end of a lifetime up by at most this many milliseconds.
const EXPIRY_DELAY_MS: u64 = 250;
/// The lease in milliseconds of a member that does not tell its own. It outlasts the pause between two confirmations,
/// and is shorter than the 10 s that a leading Patroni has left with its default settings.
const ASSUMED_LEASE_MS: u64 = 8_000;
/// Shortest time in milliseconds after which the address is renewed for the same lease.
const MIN_RENEWAL_INTERVAL_MS: u64 = 500;
/// Intervals of the probes in milliseconds: while an earlier holder may still have the address, and after that.
const CONTESTED_INTERVAL_MS: u64 = 1_000;
const SETTLED_INTERVAL_MS: u64 = 10_000;
/// Delay in milliseconds of each announcement but the first. A router that was frozen reads its agent's news in this
/// time, and so does not take the neighbours from a successor.
const ANNOUNCEMENT_DELAY_MS: u64 = 100;
/// Delay in milliseconds before a removed address is added again. It bounds the work beside a program that insists.
const REPAIR_DELAY_MS: u64 = 50;
/// Time in milliseconds after which a silent agent may have a successor. It confirms its report every 5 s.
const CONFIRMATION_VALID_MS: u64 = 6_000;

/// What the agent's last report allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grant {
    /// The server accepts writes.
    Take {
        lease_until: Millis,
        timeline: Option<u32>,
    },
    /// The server restarts or stops, and no other member can lead yet. The address stays, so that clients are told.
    Keep {
        lease_until: Millis,
    },
    Nothing,
}

impl Grant {
    /// Reads a report that the agent has confirmed at `now`. `None`: the agent has just started, and has not read the
    /// DCS yet, so the lease of the agent before it stands.
    pub fn of(report: &TrafficDocument, now: Millis) -> Option<Self> {
        Some(match (report.writes, report.primary_until.map(Millis)) {
            (true, until) => Self::Take {
                lease_until: until.unwrap_or(now.plus(ASSUMED_LEASE_MS)),
                timeline: report.timeline,
            },
            (false, Some(lease_until)) => Self::Keep { lease_until },
            (false, None) if report.members.is_empty() => return None,
            (false, None) => Self::Nothing,
        })
    }
}

/// One effect on the machine or its network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Adds the address, or renews it, with the [`lifetime`] for this lease.
    Hold { lease_until: Millis },
    /// Ends the connections of the address and removes it, if the machine has it.
    Release,
    /// Tells the neighbours that the address is here.
    Announce,
    /// Asks whether another machine has the address.
    Probe,
}

/// Returns the whole seconds for which an address may be added at `now`; `None`: less than one.
pub fn lifetime(lease_until: Millis, now: Millis) -> Option<u32> {
    let left_ms = lease_until.minus(EXPIRY_DELAY_MS).since(now);
    // The kernel's timers are coarser the longer they run, and fire up to about an eighth of their time late.
    let seconds = (left_ms - left_ms / 8) / 1_000;
    // The greatest value means "for ever" to the kernel.
    u16::try_from(seconds).ok().map(u32::from).filter(|seconds| *seconds > 0)
}

/// Returns when a lifetime that begins at `now` is renewed. It ends well before the lease, which may not be extended by
/// then.
fn renewal_time(lease_until: Millis, now: Millis) -> Millis {
    now.plus((lease_until.since(now) / 2).max(MIN_RENEWAL_INTERVAL_MS))
}

/// The state of the address on this machine.
#[derive(Debug, Default)]
pub struct Plan {
    /// `None` before the first report. An address that an earlier router has left stays until then.
    grant: Option<Grant>,
    /// When the agent has last sent or confirmed the grant.
    confirmed_at: Millis,
    tenure: Option<Tenure>,
}

/// One period in which this machine has the address.
#[derive(Debug)]
struct Tenure {
    timeline: Option<u32>,
    lease_until: Millis,
    renew_at: Millis,
    release_at: Millis,
    /// The end of the first lease. That of the earlier holder began before it, and so its address is gone by then.
    contested_until: Millis,
    probe_at: Millis,
    announce_at: Option<Millis>,
    /// Another machine that has answered since, and when it was last heard.
    stranger: Option<(HardwareAddress, Millis)>,
}

impl Plan {
    /// Takes over a report, and returns what has to be done now.
    pub fn record_grant(&mut self, grant: Grant, now: Millis) -> Vec<Step> {
        if let Some(tenure) = &mut self.tenure
            && tenure.stranger.is_some_and(|(_, at)| at > self.confirmed_at)
        {
            tenure.announce_at.get_or_insert(now.plus(ANNOUNCEMENT_DELAY_MS));
        }
        self.confirmed_at = now;
        if self.grant.replace(grant) == Some(grant) {
            return Vec::new();
        }
        let tenure = self.tenure.as_mut().filter(|tenure| now < tenure.release_at);
        match (grant, tenure) {
            // With another timeline, another member may have led while this router heard nothing.
            (Grant::Take { lease_until, timeline }, Some(tenure))
                if timeline == tenure.timeline =>
            {
                tenure.renew(lease_until, now)
            }
            (Grant::Take { lease_until, timeline }, _) if lifetime(lease_until, now).is_some() => {
                self.tenure = Some(Tenure {
                    timeline,
                    lease_until,
                    renew_at: renewal_time(lease_until, now),
                    release_at: lease_until.minus(EXPIRY_DELAY_MS),
                    contested_until: lease_until,
                    probe_at: now.plus(ANNOUNCEMENT_DELAY_MS),
                    announce_at: None,
                    stranger: None,
                });
                vec![Step::Hold { lease_until }, Step::Announce]
            }
            (Grant::Keep { lease_until }, Some(tenure)) => tenure.renew(lease_until, now),
            (Grant::Take { .. }, _) | (Grant::Keep { .. }, None) => Vec::new(),
            (Grant::Nothing, _) => {
                self.tenure = None;
                vec![Step::Release]
            }
        }
    }

    /// Notes that another machine has used the address.
    ///
    /// A new holder answers each time. A settled one waits for its agent's next confirmation: if that agent is dead, the
    /// other machine is the successor, and this one would reset the sessions of the neighbours that it took back.
    pub fn record_rival(&mut self, rival: HardwareAddress, now: Millis) {
        let Some(tenure) = &mut self.tenure else { return };
        if now >= tenure.contested_until {
            tenure.stranger = Some((rival, now));
        } else {
            tenure.announce_at.get_or_insert(now.plus(ANNOUNCEMENT_DELAY_MS));
        }
    }

    /// Notes that the machine has lost the address. Returns whether it will be added again.
    pub fn record_removal(&mut self, now: Millis) -> bool {
        let due_at = now.plus(REPAIR_DELAY_MS);
        let is_running =
            |it: &&mut Tenure| due_at < it.release_at && lifetime(it.lease_until, due_at).is_some();
        let Some(tenure) = self.tenure.as_mut().filter(is_running) else { return false };
        tenure.renew_at = tenure.renew_at.min(due_at);
        true
    }

    /// Notes that a step has failed. All steps are repeated soon, because the neighbours may have heard nothing.
    pub fn record_failure(&mut self, now: Millis) {
        if let Some(tenure) = &mut self.tenure {
            tenure.contested_until = tenure.lease_until;
            tenure.probe_at = tenure.probe_at.min(now.plus(CONTESTED_INTERVAL_MS));
        } else {
            // The next confirmation repeats the removal.
            self.grant = None;
        }
    }

    /// Returns what has become due.
    pub fn take_due_steps(&mut self, now: Millis) -> Vec<Step> {
        let Some(tenure) = &mut self.tenure else { return Vec::new() };
        if now >= tenure.release_at {
            self.tenure = None;
            return vec![Step::Release];
        }
        let mut steps = Vec::new();
        // The address is also renewed with each probe, because the notice of a removal can be lost.
        if now >= tenure.renew_at.min(tenure.probe_at) {
            tenure.renew_at = renewal_time(tenure.lease_until, now);
            steps.push(Step::Hold { lease_until: tenure.lease_until });
        }
        let is_wanted = matches!(self.grant, Some(Grant::Take { .. }))
            && now.since(self.confirmed_at) < CONFIRMATION_VALID_MS;
        if let Some(due) = tenure.announce_at.take_if(|due| *due <= now)
            && is_wanted
            && now.since(due) < CONTESTED_INTERVAL_MS
        {
            steps.push(Step::Announce);
        }
        if now >= tenure.probe_at {
            let is_contested = now < tenure.contested_until;
            let interval = if is_contested { CONTESTED_INTERVAL_MS } else { SETTLED_INTERVAL_MS };
            tenure.probe_at = now.plus(interval);
            tenure.stranger.take_if(|(_, at)| now.since(*at) > 3 * SETTLED_INTERVAL_MS / 2);
            if is_contested {
                tenure.announce_at.get_or_insert(now.plus(ANNOUNCEMENT_DELAY_MS));
            }
            steps.push(Step::Probe);
        }
        steps
    }

    /// Returns the moment at which [`Self::take_due_steps`] has something; `None`: only a report changes anything.
    pub fn due_at(&self) -> Option<Millis> {
        let tenure = self.tenure.as_ref()?;
        let times = [tenure.renew_at, tenure.release_at, tenure.probe_at];
        times.into_iter().chain(tenure.announce_at).min()
    }

    /// Returns the machine that answers for the address although it cannot be an earlier holder.
    pub fn stranger(&self) -> Option<HardwareAddress> {
        Some(self.tenure.as_ref()?.stranger?.0)
    }
}

impl Tenure {
    fn renew(&mut self, lease_until: Millis, now: Millis) -> Vec<Step> {
        self.renew_at = renewal_time(lease_until, now);
        (self.lease_until, self.release_at) = (lease_until, lease_until.minus(EXPIRY_DELAY_MS));
        vec![Step::Hold { lease_until }]
    }
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
