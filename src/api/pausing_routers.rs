//! The routers that pause their clients during a switchover: those that are connected, and those that have paused for
//! the announced handover.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Notify;

/// The routers that registered with `/events?select=traffic&pauses=NAME`.
#[derive(Debug, Default)]
pub struct PausingRouters {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Number of connections by the name of the router. One that reconnects has two for a moment.
    connected: BTreeMap<String, usize>,
    /// The handover that was announced last, and the routers that have paused for it.
    announced: Option<(String, BTreeSet<String>)>,
}

/// The result of [`PausingRouters::acknowledge`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acknowledgement {
    Counted,
    /// No handover with this id is announced.
    NotAnnounced,
    /// No router of this name is connected.
    NotRegistered,
}

/// The registration of one connection; it ends when this value is dropped.
#[derive(Debug)]
pub struct Registration {
    routers: Arc<PausingRouters>,
    name: String,
}

impl Drop for Registration {
    fn drop(&mut self) {
        {
            let mut state = self.routers.state.lock();
            if let Some(connections) = state.connected.get_mut(&self.name) {
                *connections -= 1;
                if *connections == 0 {
                    state.connected.remove(&self.name);
                }
            }
        }
        self.routers.changed.notify_waiters();
    }
}

impl Registration {
    /// True if a handover is announced and this router has not paused its clients for it.
    pub fn is_awaited(&self) -> bool {
        let state = self.routers.state.lock();
        state.announced.as_ref().is_some_and(|(_, paused)| !paused.contains(&self.name))
    }
}

impl PausingRouters {
    /// Registers a router for as long as its connection lasts.
    pub fn register(self: &Arc<Self>, name: &str) -> Registration {
        *self.state.lock().connected.entry(name.to_owned()).or_default() += 1;
        Registration { routers: Arc::clone(self), name: name.to_owned() }
    }

    /// Begins to collect the acknowledgements for this handover. `None`: no handover is announced any more.
    pub fn announce(&self, id: Option<&str>) {
        self.state.lock().announced = id.map(|id| (id.to_owned(), BTreeSet::new()));
        self.changed.notify_waiters();
    }

    /// Notes that a router has paused its clients for this handover.
    pub fn acknowledge(&self, id: &str, router: &str) -> Acknowledgement {
        let mut state = self.state.lock();
        let is_connected = state.connected.contains_key(router);
        let Some((_, paused)) = state.announced.as_mut().filter(|(announced, _)| announced == id)
        else {
            return Acknowledgement::NotAnnounced;
        };
        if !is_connected {
            return Acknowledgement::NotRegistered;
        }
        paused.insert(router.to_owned());
        drop(state);
        self.changed.notify_waiters();
        Acknowledgement::Counted
    }

    /// Returns the connected routers that have not paused their clients for this handover.
    pub fn unpaused_routers(&self, id: &str) -> Vec<String> {
        let state = self.state.lock();
        let paused = state.announced.as_ref().filter(|(announced, _)| announced == id);
        let has_paused = |name: &&String| paused.is_some_and(|(_, paused)| paused.contains(*name));
        state.connected.keys().filter(|name| !has_paused(name)).cloned().collect()
    }

    /// Waits until every connected router has paused its clients for this handover.
    pub async fn wait_until_paused(&self, id: &str) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // A change between the check and the wait must not be missed.
            changed.as_mut().enable();
            if self.unpaused_routers(id).is_empty() {
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn connected_routers_are_waited_for() {
        let routers = Arc::new(PausingRouters::default());
        let all = |id: &str| routers.wait_until_paused(id).now_or_never().is_some();
        routers.announce(Some("1"));
        assert!(all("1"), "none is connected");
        let (a, b) = (routers.register("a"), routers.register("b"));
        let again = routers.register("a");
        assert!(a.is_awaited() && !all("1"));
        assert_eq!(routers.acknowledge("0", "a"), Acknowledgement::NotAnnounced);
        assert_eq!(routers.acknowledge("1", "c"), Acknowledgement::NotRegistered);
        assert_eq!(routers.acknowledge("1", "a"), Acknowledgement::Counted);
        assert_eq!(routers.unpaused_routers("1"), ["b"]);
        assert!(!a.is_awaited() && !again.is_awaited() && b.is_awaited());
        let waiting = hathi_tasks::spawn({
            let routers = Arc::clone(&routers);
            async move { routers.wait_until_paused("1").await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(b);
        waiting.await.expect("the last one is gone");
        drop(a);
        routers.announce(Some("2"));
        assert!(again.is_awaited() && !all("2"), "a new handover begins anew");
        drop(again);
        assert!(all("2"));
    }
}
