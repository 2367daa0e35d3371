//! The model of a copy that is cut short, by a failure of its method or by the end of its agent or its machine. What it
//! leaves looks like a whole data directory. (INV-57)

use crate::server::Data;
use crate::world::{SECOND, World};
use hathi_model::observation::{ControlState, CopyMark};

/// The files of a copy whose method has not succeeded.
pub struct HalfCopy {
    /// `None`: the agent has taken them for the member's data.
    files: Option<Data>,
    mark: CopyMark,
}

/// What the agent has learnt before its next copy.
#[derive(Default)]
pub struct Room {
    is_lacking: bool,
    pub is_source_proved: bool,
}

impl Data {
    /// Returns what a copy of these data contains.
    pub fn copy(&self) -> Self {
        Self {
            control: ControlState::InArchiveRecovery,
            min_recovery: Some(self.tip),
            standby_signal: true,
            backup_label: true,
            conninfo: None,
            half_written: None,
            slots: self.slots.of_copy(self.tip.lsn),
            records: None,
            operations: None,
            ..self.clone()
        }
    }
}

impl World {
    /// True in one second of seven: the disk has no room for a copy beside the old data.
    pub fn lacks_room(&mut self, node: usize) -> bool {
        // A lack of room is a fault, and ends with the others.
        let is_lacking = !self.quiet
            && (self.now_us / SECOND).is_multiple_of(7)
            && self.nodes[node].server.data.is_some();
        self.server(node).room = Room { is_lacking, is_source_proved: false };
        is_lacking
    }

    /// No data are removed before their replacement is whole, unless both do not fit and the source has been proved.
    pub fn check_room_is_needed(&mut self, node: usize) {
        let room = std::mem::take(&mut self.server(node).room);
        if self.nodes[node].server.data.is_some() && !(room.is_lacking && room.is_source_proved) {
            let text = format!("{} loses its data before it has a copy", self.nodes[node].name);
            self.violation("OLD-DATA", text);
        }
    }

    /// Writes the first files of a copy. The method also brings the evidence of its source's last start. Only Patroni
    /// gives up its old data for them.
    pub fn copy_begins(&mut self, node: usize, source: usize) {
        if self.nodes[node].server.data.is_some() && !self.is_patroni(node) {
            return;
        }
        let from = &self.nodes[source].server;
        let files = from.data.as_ref().map(Data::copy);
        let started_at = Some(from.ready_since / SECOND);
        let mark = CopyMark { marked_at: self.now_us / SECOND, started_at };
        // The model of Patroni has only pg_basebackup, which writes the control file last.
        let half_copy =
            (files.is_some() && !self.is_patroni(node)).then_some(HalfCopy { files, mark });
        let server = self.server(node);
        (server.data, server.half_copy) = (None, half_copy);
    }

    /// Lets the agent's rule decide whether the files of an unfinished copy are data.
    pub fn observe_half_copy(&mut self, node: usize) {
        let server = self.server(node);
        if let Some(half) = server.half_copy.as_mut().filter(|it| !it.mark.is_in_force())
            && server.data.is_none()
        {
            server.data = half.files.take();
        }
    }

    /// INV-57: no server starts on a copy whose method has not succeeded.
    pub fn check_copy_has_ended(&mut self, node: usize, what: &'static str) {
        if self.nodes[node].server.half_copy.as_ref().is_some_and(|half| half.files.is_none()) {
            let text = format!("{what} on {}, whose copy has not ended", self.nodes[node].name);
            self.violation("INV-57", text);
        }
    }
}
