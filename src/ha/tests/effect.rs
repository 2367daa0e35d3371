//! The calls that the ports of the harness record, and the patterns that select them.
//!
//! A test names an effect by its variant. So an assertion that something did not happen stops compiling when the
//! effect changes, instead of passing for ever.

use hathi_dcs::{Expect, Lsn, Role, State};
use hathi_model::effects::{CloneMethod, StopMode};
use hathi_model::slots::RowRelease;

pub use Effect::*;
pub use StopMode::{Fast, Immediate};

/// A name, or the JSON of a record. Texts are leaked, because a pattern can match a `&str` and no `String`.
pub type Text = &'static str;

/// One call of a port. Durations and moments are milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    // These three change nothing. They may take time, and are not recorded.
    LoadView,
    Observe,
    ProbePeers,

    // The DCS.
    Acquire,
    Take,
    Renew,
    Rewrite,
    Revoke,
    Release,
    WriteMember(Text),
    WriteStatus(Text),
    WriteFailsafe(Text),
    WriteInitialize(Text, Expect),
    DeleteInitialize,
    WriteConfig,
    WriteOperation(Text),
    WriteFailover(Text),
    WriteSync(Text, Expect),
    DeleteSync(Expect),
    WriteHistory(Text),

    // The agent, the routers and the other members.
    ApplyConfig,
    AllowShortTtl(bool),
    ArmFence,
    DisarmFence,
    WatchdogOn,
    /// Until this moment.
    WatchdogAlive(u64),
    WatchdogOff,
    /// A handover from one member, to another if that is known.
    Announce(Text, Option<Text>),
    AnnounceNothing,
    WaitForRouters(u64),
    PauseCoordinator,
    ShowServer,
    /// The request, and its deadline.
    CallFailsafe(Text, u64),

    // PostgreSQL.
    SetRole(Role),
    SetState(State),
    SetTargetTimeline(Option<u32>),
    ReportRoleChange,
    ReportDemotion,
    /// The number of silent members, and whether all others are abandoned too.
    AbandonReceivers(usize, bool),
    ArchiveCheckpoint,
    CompareUpstream(Option<Text>),
    /// By a reload.
    Follow(Option<Text>),
    Detach,
    EndReplayConflicts,
    /// `None`: the names of the user.
    SetSyncNames(Option<Text>),
    AwaitPromotion(Text),
    AskHistory(Text),
    Cancel,
    PostBootstrap,
    SetAside,
    RemoveData,
    CheckDeltaCopy(Text),
    CopyDelta(Text),
    CloneFrom(Text, CloneMethod),
    /// With the time for which the start is waited for.
    StartPrimary(u64),
    /// The upstream, and the same time.
    StartStandby(Option<Text>, u64),
    /// With a checkpoint or without.
    PrepareStop(bool),
    /// With the time after which it becomes immediate.
    Stop(StopMode, Option<u64>),
    PrePromote,
    Promote,

    // Replication slots.
    /// The physical slots of a plan. The other parts of the plan follow as effects of their own.
    SetSlots(&'static [Text]),
    /// The name and the position. `None`: its reader moves it.
    KeepPhysical(Text, Option<u64>),
    /// The name, the database and the position.
    KeepLogical(Text, Text, Option<Lsn>),
    DropSlot(Text),
    /// They are dropped if this leader has them.
    DropUnsynced(&'static [Text], Text),
    ReleaseRows(Text, RowRelease),
    /// The slots, the leader, and the slot that protects their rows.
    CompareSlots(&'static [Text], Text, Text),
    ConsumersWaitFor(&'static [Text]),
    CopyFailoverSlots,
    AskFailoverSlots(Text),
    ReadSlots(&'static [Text], Text),
    RestartWithSlots(&'static [Text]),
}

pub fn leak(text: impl ToString) -> Text {
    text.to_string().leak()
}

pub fn leak_all<'a>(names: impl IntoIterator<Item = &'a String>) -> &'static [Text] {
    Vec::from_iter(names.into_iter().map(leak)).leak()
}

/// Selects effects; see `like!`.
pub type Pattern = fn(Effect) -> bool;

/// Makes a [`Pattern`] of a pattern of Rust: `like!(Stop(Fast, _) | Release)`.
macro_rules! like {
    ($pattern:pat $(if $guard:expr)?) => {
        (|effect: $crate::tests::effect::Effect| matches!(effect, $pattern $(if $guard)?))
            as $crate::tests::effect::Pattern
    };
}
pub(crate) use like;

pub const ANY_DROP: Pattern = like!(DropSlot(_) | DropUnsynced(..));
pub const ANY_START: Pattern = like!(StartPrimary(_) | StartStandby(..));
pub const ANY_SYNC: Pattern = like!(WriteSync(..) | DeleteSync(_));

/// An effect, which selects its equals, or a [`Pattern`].
pub trait Selector: Copy {
    fn selects(self, effect: Effect) -> bool;
}

impl Selector for Effect {
    fn selects(self, effect: Effect) -> bool {
        self == effect
    }
}

impl Selector for Pattern {
    fn selects(self, effect: Effect) -> bool {
        self(effect)
    }
}

/// Questions about recorded effects.
pub trait Effects {
    /// The position of the first selected effect.
    fn at(&self, what: impl Selector) -> Option<usize>;

    /// The selected effects, in order.
    fn only(&self, what: impl Selector) -> Vec<Effect>;

    /// The member records that were written, in order.
    fn member_records(&self) -> Vec<Text>;

    /// The first `/status` that was written.
    fn status_record(&self) -> Option<Text>;

    fn has(&self, what: impl Selector) -> bool {
        self.at(what).is_some()
    }

    /// True if each pattern selects an effect, and the first ones of each are in this order.
    fn has_in_order(&self, steps: &[Pattern]) -> bool {
        let places: Option<Vec<usize>> = steps.iter().map(|step| self.at(*step)).collect();
        places.is_some_and(|places| places.is_sorted())
    }

    /// True if a member record was written that contains this JSON.
    fn publishes(&self, json: &str) -> bool {
        self.member_records().iter().any(|record| record.contains(json))
    }
}

impl Effects for [Effect] {
    fn at(&self, what: impl Selector) -> Option<usize> {
        self.iter().position(|effect| what.selects(*effect))
    }

    fn only(&self, what: impl Selector) -> Vec<Effect> {
        self.iter().copied().filter(|effect| what.selects(*effect)).collect()
    }

    fn member_records(&self) -> Vec<Text> {
        self.iter()
            .filter_map(|it| if let WriteMember(json) = *it { Some(json) } else { None })
            .collect()
    }

    fn status_record(&self) -> Option<Text> {
        self.iter().find_map(|it| if let WriteStatus(json) = *it { Some(json) } else { None })
    }
}
