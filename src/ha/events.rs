//! The bounded queue of events and commands that leads into the HA loop.

use futures::channel::{mpsc, oneshot};
use hathi_model::command::{MemberCommand, OperatorReply, PendingCommand};
use hathi_model::event::Event;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The bounded queue into the HA loop. An event that finds it full can be dropped: a cycle is due
/// anyway. Shutdown and commands are kept separately.
#[derive(Clone, Debug)]
pub struct Events {
    queue: Arc<Mutex<mpsc::Sender<Event>>>,
    commands: Arc<Mutex<VecDeque<PendingCommand>>>,
    shutdown: Arc<AtomicBool>,
}

impl Events {
    /// Returns the sending and the reading end.
    pub fn new() -> (Self, mpsc::Receiver<Event>) {
        let (queue, reader) = mpsc::channel(256);
        let queue = Arc::new(Mutex::new(queue));
        let events = Self { queue, commands: Arc::default(), shutdown: Arc::default() };
        (events, reader)
    }

    /// Wakes the HA loop. Never blocks.
    pub fn post(&self, event: Event) {
        if event == Event::Shutdown {
            self.shutdown.store(true, Ordering::SeqCst);
        }
        let mut queue = self.queue.lock();
        let _ = queue.try_send(event);
    }

    /// Gives this member a command. The answer comes when it is done or refused. If the sender of
    /// the answer is dropped, the agent ends, or too many commands wait already.
    pub fn submit(&self, command: MemberCommand) -> oneshot::Receiver<OperatorReply> {
        let (reply, answer) = oneshot::channel();
        let mut commands = self.commands.lock();
        if commands.len() < MAX_WAITING_COMMANDS {
            commands.push_back(PendingCommand { command, reply });
        }
        drop(commands);
        self.post(Event::Poke("an operator's command"));
        answer
    }

    pub(crate) fn next_command(&self) -> Option<PendingCommand> {
        self.commands.lock().pop_front()
    }

    pub fn has_commands(&self) -> bool {
        !self.commands.lock().is_empty()
    }

    pub fn is_shutdown(&self) -> bool {
        self.shutdown.load(Ordering::SeqCst)
    }
}

/// Commands that may wait in the queue.
pub const MAX_WAITING_COMMANDS: usize = 16;
