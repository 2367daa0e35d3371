//! The model of pg_rewind, which first compares and then writes. A run that is cut short while it writes leaves
//! a data directory in which no server may start.

use crate::postgres_port::{answers, failed};
use crate::random::Random;
use crate::world::{MS, SECOND, World};
use hathi_dcs::Timeline;
use hathi_model::effects::PgError;
use hathi_model::observation::{ControlState, UnfinishedRewind};

/// The data directory after a rewind that was cut short.
#[derive(Clone, Debug)]
pub struct HalfWritten {
    pub rewind: UnfinishedRewind,
    /// The WAL of this server that pg_rewind reads first is gone as well.
    pub without_wal: bool,
}

/// The rewinds that lose their source.
#[derive(Default)]
pub struct LostSources {
    /// Draws them in the runs that have this fault.
    random: Option<Random>,
    /// The next rewind does. (transcripts)
    pub next: bool,
}

/// Lets rewinds lose their source in some runs. Uses a random stream of its own, so that all other choices of
/// the run stay the same.
pub fn plan(world: &mut World, seed: u64) {
    let mut random = Random::new(seed ^ 0x5E_41D0);
    if random.percent(15) {
        world.lost_sources.random = Some(random);
    }
}

/// A rewind that is writing.
pub struct WritingRewind {
    source: usize,
    /// The server of the source. Its end is the end of the connection.
    epoch: u64,
}

impl World {
    /// Compares the servers. From here on the data directory is half written.
    ///
    /// # Errors
    /// pg_rewind refused, and changed nothing.
    pub fn rewind_begins(
        &mut self,
        node: usize,
        source: Option<usize>,
    ) -> Result<WritingRewind, PgError> {
        let source = answers(self, node, source)?;
        if self.nodes[source].server.recovering || self.nodes[node].server.alive() {
            return Err(failed("pg_rewind", "source in recovery, or target running"));
        }
        if self.is_rewind_refused() {
            return Err(failed("pg_rewind", "no pg_hba.conf entry"));
        }
        if self.fails(node) {
            return Err(failed("pg_rewind", "could not find previous WAL record"));
        }
        self.check_commits_are_kept(node);
        let name = self.nodes[source].name.clone();
        let rewind = UnfinishedRewind { source: name, timeline: Timeline(self.timeline(source)) };
        let marks = !self.is_patroni(node);
        let Some(data) = &mut self.nodes[node].server.data else {
            return Err(failed("pg_rewind", "no data"));
        };
        match &data.half_written {
            Some(half) if half.rewind != rewind => {
                return Err(failed("pg_rewind", "a rewind to another server did not finish"));
            }
            Some(half) if half.without_wal => {
                return Err(failed("pg_rewind", "could not read WAL record"));
            }
            Some(_) | None => {}
        }
        data.half_written = marks.then_some(HalfWritten { rewind, without_wal: false });
        if marks {
            self.lose_source(source);
        }
        Ok(WritingRewind { source, epoch: self.nodes[source].server.epoch })
    }

    /// Copies the rest.
    ///
    /// # Errors
    /// The source is gone, and the data directory stays half written.
    pub fn rewind_ends(&mut self, node: usize, writing: &WritingRewind) -> Result<(), PgError> {
        let source = answers(self, node, Some(writing.source));
        let source = source.ok().filter(|at| self.nodes[*at].server.epoch == writing.epoch);
        let (Some(source), Some(mine)) = (source, self.tip(node)) else {
            let without_wal = self.random.percent(50);
            if let Some(data) = &mut self.nodes[node].server.data
                && let Some(half) = &mut data.half_written
            {
                half.without_wal = without_wal;
            }
            self.count("rewinds cut short");
            self.say(node, 34, |_| "pg_rewind lost its source, the data is half written".into());
            return Err(failed("pg_rewind", "the server closed the connection"));
        };
        let Some(from) = self.tip(source) else { return Err(failed("pg_rewind", "no data")) };
        let name = self.nodes[source].name.clone();
        let needed = self.timeline(source) != self.timeline(node);
        self.say(node, 32, |_| format!("rewound to {name} (needed: {needed})"));
        if needed {
            self.rewind_slots(node, source, self.wal.shared(mine, from));
        }
        if let Some(data) = &mut self.server(node).data {
            data.half_written = None;
            if needed {
                data.tip = from;
                // The last checkpoint may have been in the WAL that is gone now.
                data.checkpoint = data.checkpoint.min(from.lsn);
                data.control = ControlState::InArchiveRecovery;
                data.min_recovery = Some(from);
                data.backup_label = true;
            } else {
                data.tip = mine;
            }
        }
        Ok(())
    }

    /// Kills the source of a rewind that has just begun to write, if this run does so.
    fn lose_source(&mut self, source: usize) {
        let drawn = self.lost_sources.random.as_mut().is_some_and(|random| random.percent(60));
        let is_lost = std::mem::take(&mut self.lost_sources.next) || drawn;
        if !is_lost || self.quiet || self.remote.is_some() || source >= self.members() {
            return;
        }
        self.fault("source lost during the rewind");
        let back = self.lost_sources.random.as_mut().map_or(40, |random| random.between(1, 90));
        self.crash_agent_silently(source, back * SECOND);
        self.after(MS, move |world| {
            world.nodes[source].fence = None;
            world.pg_die(source, "lost during a rewind");
        });
    }

    /// No server starts in a data directory that pg_rewind left half written.
    pub fn check_whole(&mut self, node: usize, what: &'static str) {
        self.check_copy_has_ended(node, what);
        let data = self.nodes[node].server.data.as_ref();
        if let Some(half) = data.and_then(|data| data.half_written.as_ref()) {
            let name = &self.nodes[node].name;
            let text = format!("{what} on {name}, half rewound to {}", half.rewind.source);
            self.violation("no start after half a rewind", text);
        }
    }
}
