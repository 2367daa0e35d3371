//! What the server hands to every route.

use crate::metrics::http_metrics::HttpMetrics;
use crate::render::response_cache::ResponseCache;
use crate::transport::reloadable_config::ReloadableConfig;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// Large bodies that are read at the same time.
const MAX_LARGE_BODIES: usize = 8;
/// Commands in progress at the same time; fewer than the agent executes at once
/// (`agent::services::command_handler`).
const MAX_COMMANDS: usize = 24;
/// Maximum number of clients at the same time. They are open browser pages; routers have a limit of
/// their own.
pub const MAX_LISTENERS: usize = 32;
/// Maximum number of routers that listen at the same time. Their connections count for
/// `restapi.max_connections`, too.
pub const MAX_ROUTERS: usize = 128;

/// State that all routes share.
#[derive(Clone, Debug)]
pub struct ApiContext {
    pub responses: Arc<ResponseCache>,
    /// The configuration since the last reload.
    pub current: watch::Receiver<ReloadableConfig>,
    pub http_metrics: Arc<HttpMetrics>,
    pub limits: Arc<ConcurrencyLimits>,
    /// True as soon as the shutdown has begun.
    pub closing: watch::Receiver<bool>,
}

/// Limits of what is in progress at the same time.
#[derive(Debug)]
pub struct ConcurrencyLimits {
    /// These two are taken only behind the access checks.
    pub large_bodies: Semaphore,
    pub commands: Semaphore,
    /// Clients of `/events`.
    pub listeners: Places,
    /// Clients of `/events?select=traffic`.
    pub routers: Places,
}

impl Default for ConcurrencyLimits {
    fn default() -> Self {
        Self {
            large_bodies: Semaphore::new(MAX_LARGE_BODIES),
            commands: Semaphore::new(MAX_COMMANDS),
            listeners: Places::new(MAX_LISTENERS),
            routers: Places::new(MAX_ROUTERS),
        }
    }
}

/// Places that need no login. The clients that pass the access checks have as many again, which no stranger can take.
#[derive(Debug)]
pub struct Places {
    trusted: Arc<Semaphore>,
    strangers: Arc<Semaphore>,
}

impl Places {
    fn new(each: usize) -> Self {
        Self { trusted: Arc::new(Semaphore::new(each)), strangers: Arc::new(Semaphore::new(each)) }
    }

    /// Takes a place until the result is dropped. `None`: all places for such a client are taken.
    pub fn take(&self, is_trusted: bool) -> Option<OwnedSemaphorePermit> {
        let places = if is_trusted { &self.trusted } else { &self.strangers };
        Arc::clone(places).try_acquire_owned().ok()
    }
}
