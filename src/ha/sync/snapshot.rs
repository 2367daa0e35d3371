//! Both settings and the standbys, as sets of members.

use crate::rules::standby_names::{StandbyNames, member_of};
use crate::rules::sync::{is_excluded_by_site, is_same_name};
use crate::sync::member_set::{MemberIndex, MemberSet, TooManyMembers};
use crate::sync::quorum::{QuorumFacts, QuorumState, QuorumStep};
use crate::sync::{candidates, priority, quorum};
use hathi_dcs::{ClusterView, Lsn, MemberName, SyncState};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{ALIAS_PREFIX, Observation};
use hathi_model::settings::SynchronousMode;

/// The state from which the next change is derived.
pub struct SyncSnapshot {
    pub directory: MemberIndex,
    pub state: QuorumState,
    pub facts: QuorumFacts,
    /// Members that stream under their alias.
    aliases: Vec<MemberName>,
}

/// One change of `/sync` or of `synchronous_standby_names`, with the names of the members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncChange {
    Record(SyncState),
    Names(StandbyNames),
    Wait,
    Done,
}

impl SyncSnapshot {
    /// Translates view and observation into sets. `mark`: the end of the WAL when the current names
    /// came into force. `silent`: the standbys whose machine has stopped answering.
    ///
    /// # Errors
    /// The cluster has more members than a set can hold.
    pub fn of(
        settings: &HaSettings,
        view: &ClusterView,
        pg: &Observation,
        mark: Lsn,
        silent: &[MemberName],
    ) -> Result<Self, TooManyMembers> {
        let mut directory = MemberIndex::default();
        let me = directory.set(&settings.me)?;
        let record = view.sync.as_ref().map(|sync| sync.value.clone()).unwrap_or_default();
        let leader = directory.set_of_all(&record.leader)?;
        let voters = directory.set_of_all(&record.voters)?;
        // Before this member takes over `/sync` it may be one of its voters.
        let voters = if leader == me { voters.without(me) } else { voters };
        let (sync, num) = match StandbyNames::parse(&pg.replication.names) {
            StandbyNames::Empty | StandbyNames::All | StandbyNames::Placeholder => {
                (MemberSet::EMPTY, 0)
            }
            StandbyNames::List { num, names, .. } => {
                let members: Vec<MemberName> = names.iter().map(member_of).collect();
                let sync = directory.set_of_all(&members)?.without(me);
                (sync, num.min(sync.len()))
            }
        };
        let active =
            directory.set_of_all(&candidates::choose(settings, view, pg, silent))?.without(me);
        let confirmed =
            directory.set_of_all(&candidates::confirmed_standbys(pg, mark))?.intersection(sync);
        let quorum = u32::try_from(record.quorum).unwrap_or(u32::MAX);
        let state = QuorumState { me, leader, voters, quorum, sync, num };
        let unfit = directory.set_of_all(&candidates::unfit_members(settings, view, pg))?;
        let wanted = candidates::wanted_count(settings);
        let mut facts = QuorumFacts { active, confirmed, wanted, unfit };
        if settings.synchronous.strict && active.is_empty() {
            let unfit = record.voters.iter().filter(|voter| {
                !candidates::may_stay_voter(view, pg, voter)
                    || is_excluded_by_site(settings, view, settings.site.as_deref(), voter)
            });
            facts = facts.with_last_voters(state, directory.set_of_all(unfit)?);
        }
        let aliased = pg.replication.senders.iter().filter(|sender| sender.alias);
        let mut aliases: Vec<_> = aliased.map(|sender| sender.name.clone()).collect();
        // A kept voter keeps its alias: under its plain name the other standby would confirm commits.
        if let StandbyNames::List { names, .. } = StandbyNames::parse(&pg.replication.names)
            && active.is_empty()
        {
            let listed = names.iter().filter_map(|name| name.as_str().strip_prefix(ALIAS_PREFIX));
            aliases.extend(listed.map(MemberName::from));
        }
        Ok(Self { directory, state, facts, aliases })
    }

    /// The next change in this mode.
    pub fn next(&self, settings: &HaSettings) -> SyncChange {
        let step = match settings.synchronous.mode {
            SynchronousMode::Quorum => quorum::next(self.state, self.facts),
            SynchronousMode::Priority => priority::next(self.state, self.facts),
            SynchronousMode::Off => QuorumStep::Done,
        };
        self.to_change(settings, step)
    }

    /// Translates a change from sets into names.
    pub fn to_change(&self, settings: &HaSettings, step: QuorumStep) -> SyncChange {
        match step {
            QuorumStep::Record { voters, quorum } => {
                SyncChange::Record(self.record(&settings.me, voters, quorum))
            }
            QuorumStep::Names { sync, num } => {
                SyncChange::Names(self.wanted_names(settings, sync, num))
            }
            QuorumStep::Wait => SyncChange::Wait,
            QuorumStep::Done => SyncChange::Done,
        }
    }

    fn record(&self, me: &MemberName, voters: MemberSet, quorum: u32) -> SyncState {
        let voters = self.directory.names(voters);
        SyncState { leader: Some(me.clone()), quorum: quorum.into(), voters }
    }

    /// The value of `synchronous_standby_names` for these standbys, under the names with which they
    /// connect.
    pub fn wanted_names(&self, settings: &HaSettings, sync: MemberSet, num: u32) -> StandbyNames {
        let aliased =
            |name: &MemberName| self.aliases.iter().any(|alias| is_same_name(alias, name));
        let as_it_streams = |name: MemberName| {
            if aliased(&name) {
                MemberName::from(format!("{ALIAS_PREFIX}{name}").as_str())
            } else {
                name
            }
        };
        let names = self.directory.names(sync).into_iter().map(as_it_streams).collect();
        let named = match settings.synchronous.mode {
            SynchronousMode::Quorum => StandbyNames::any(num, names),
            SynchronousMode::Priority | SynchronousMode::Off => StandbyNames::all(names),
        };
        match named {
            StandbyNames::Empty if settings.synchronous.strict => StandbyNames::Placeholder,
            named => named,
        }
    }
}
