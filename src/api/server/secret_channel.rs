//! Serves the connections that begin like the channel of the cluster's secret.

use crate::STRANGERS;
use crate::command::AgentCommand;
use crate::transport::connection_limit::ConnectionSlot;
use hathi_secret::Keyring;
use hathi_secret::channel::{Accepted, Response};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// Time limit for the handshake, and for each message.
const MESSAGE_LIMIT: Duration = Duration::from_secs(5);
/// Time limit for the agent's work, which may include a reload.
const COMMAND_LIMIT: Duration = Duration::from_secs(60);

/// The way from such a connection to the agent.
pub struct SecretChannel {
    pub keyring: Arc<Keyring>,
    pub commands: mpsc::Sender<AgentCommand>,
}

impl SecretChannel {
    /// Answers one request. Until the client has proved a credential, it gives way to others like any idle connection.
    pub async fn serve(&self, stream: TcpStream, address: IpAddr, slot: &ConnectionSlot) {
        let _ = stream.set_nodelay(true);
        let handshake = timeout(MESSAGE_LIMIT, Accepted::accept(stream, self.keyring.clone()));
        let accepted = tokio::select! {
            accepted = handshake => accepted,
            () = slot.state.evicted() => return,
        };
        let Ok(Ok(mut accepted)) = accepted else {
            return tracing::warn!(target: STRANGERS,
                "REST API: {address} is refused: it has no valid secret or token"
            );
        };
        slot.state.begin_write();
        let response = match timeout(MESSAGE_LIMIT, accepted.receive()).await {
            Ok(Ok(request)) => {
                let (caller, (reply, response)) = (accepted.caller.clone(), oneshot::channel());
                let execute = async {
                    let command = AgentCommand::Secret { request, caller, address, reply };
                    self.commands.send(command).await.ok()?;
                    response.await.ok()
                };
                let response = timeout(COMMAND_LIMIT, execute).await.ok().flatten();
                response
                    .unwrap_or_else(|| Response::Refused("its agent does not answer".to_owned()))
            }
            Ok(Err(why)) => Response::Refused(why.to_string()),
            Err(_) => return,
        };
        let _ = timeout(MESSAGE_LIMIT, accepted.respond(&response)).await;
    }
}
