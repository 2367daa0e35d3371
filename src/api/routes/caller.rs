//! The client of a request that reads. Every client gets an answer, but only one that passes the access checks leaves
//! a trace in the agent, sees secrets, or gets a place that members and routers need.

use crate::STRANGERS;
use crate::context::ApiContext;
use crate::transport::access::{AccessDenied, RequestOrigin, client_address, log_refusal};
use crate::transport::host_names::Addresses;
use hathi_dcs::boottime;
use http::HeaderMap;
use warp::Filter;
use warp::filters::BoxedFilter;

/// What a client has shown of itself.
#[derive(Clone, Debug)]
pub struct Caller {
    peer: Option<RequestOrigin>,
    headers: HeaderMap,
}

/// Extracts the client of any request.
pub fn caller() -> BoxedFilter<(Caller,)> {
    warp::ext::optional::<RequestOrigin>()
        .and(warp::header::headers_cloned())
        .map(|peer, headers| Caller { peer, headers })
        .boxed()
}

impl Caller {
    /// True if the client offers to change the connection to this protocol.
    pub fn offers(&self, protocol: &str) -> bool {
        self.headers.get(http::header::UPGRADE).is_some_and(|offered| offered == protocol)
    }

    /// True if its `User-Agent` begins with this text.
    pub fn calls_itself(&self, name: &str) -> bool {
        let agent = self.headers.get(http::header::USER_AGENT);
        agent.is_some_and(|agent| agent.as_bytes().starts_with(name.as_bytes()))
    }

    /// True if the client runs on this machine.
    pub fn is_local(&self) -> bool {
        self.peer.as_ref().is_some_and(|peer| peer.is_local)
    }

    /// Runs the access checks for a request that asks for more than an answer.
    ///
    /// # Errors
    /// The refusal, which has been logged. The client gets what every reader gets.
    pub async fn authorize(
        &self,
        context: &ApiContext,
        endpoint: &str,
    ) -> Result<(), AccessDenied> {
        let result = self.run_checks(context, Addresses::LastKnown).await;
        result.inspect_err(|denial| log_refusal(endpoint, self.peer.as_ref(), *denial))
    }

    /// As [`Self::authorize`], for a router that asks switchovers to wait.
    ///
    /// # Errors
    /// The refusal, which has been logged.
    pub async fn authorize_router(&self, context: &ApiContext) -> Result<(), AccessDenied> {
        let result = self.run_checks(context, Addresses::LastKnown).await;
        let result = result.or_else(AccessDenied::unless_router);
        result.inspect_err(|denial| log_refusal("events", self.peer.as_ref(), *denial))
    }

    /// Runs the access checks for a request that needs no login. A wrong one is logged, because the answer may tell
    /// a client whether it has guessed the password.
    pub async fn is_trusted(&self, context: &ApiContext, endpoint: &str) -> bool {
        self.check_reader(context, endpoint, Addresses::LastKnown).await.is_ok()
    }

    /// As [`Self::is_trusted`], for an answer that may contain secrets.
    ///
    /// # Errors
    /// Why this client must not see them.
    pub async fn may_read_secrets(
        &self,
        context: &ApiContext,
        endpoint: &str,
    ) -> Result<(), AccessDenied> {
        self.check_reader(context, endpoint, Addresses::Current).await
    }

    async fn check_reader(
        &self,
        context: &ApiContext,
        endpoint: &str,
        needs: Addresses,
    ) -> Result<(), AccessDenied> {
        let result = self.run_checks(context, needs).await;
        if result == Err(AccessDenied::WrongCredentials) {
            let client = client_address(self.peer.as_ref());
            tracing::warn!(target: STRANGERS, "REST API: {client} reads /{endpoint} with a wrong login");
        }
        result
    }

    async fn run_checks(&self, context: &ApiContext, needs: Addresses) -> Result<(), AccessDenied> {
        let rendered = context.responses.at(boottime());
        let (access, peer) = (context.current.borrow().access.clone(), self.peer.as_ref());
        access.run_checks(peer, &self.headers, &rendered.snapshot, needs).await
    }
}
