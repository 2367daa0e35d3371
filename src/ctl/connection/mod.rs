//! Ways to a cluster: its DCS, or the REST API of one member.

mod api_url;
mod changes;
mod cluster;
mod context;
mod member_login;
mod members;
pub mod node_files;
mod rest_store;
mod secret_channel;
mod server_probe;

pub use changes::ClusterChanges;
pub use cluster::Cluster;
pub use context::{Context, GROUP_IS_REQUIRED, check_config_file};
pub use member_login::MemberLogin;
pub use members::{FORCED_CONFIG, MemberClient, MemberError, deadline};
pub use secret_channel::ask_member;
pub use server_probe::{describe_servers, is_open};
