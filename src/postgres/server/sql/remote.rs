//! Opens sessions at other servers, and converts the values of their queries.

use crate::state::ServerState;
use hathi_dcs::Deadline;
use hathi_model::upstream::Upstream;
use hathi_pgclient::conninfo::{Conninfo, ServerAddress};
use hathi_pgclient::session::{ConnectTarget, Session, literal};

/// Returns the server that a `primary_conninfo` names.
pub fn address_in(conninfo: &str) -> Option<ServerAddress> {
    let mut info = Conninfo::parse(conninfo)?.0;
    let (host, port) = (info.remove("host")?, info.remove("port")?);
    Some(ServerAddress { host, port, dbname: info.remove("dbname").unwrap_or_default() })
}

pub fn literal_list(names: &[String]) -> String {
    names.iter().map(|name| literal(name)).collect::<Vec<_>>().join(", ")
}

pub fn decode_hex(hex: &str) -> Option<Vec<u8>> {
    data_encoding::HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok()
}

/// Opens a session at another member, with the login that may read its files.
pub async fn connect_to_member(
    server: &ServerState,
    member: &Upstream,
    by: Deadline,
) -> Result<Session, String> {
    let address = ServerAddress::from_url(&member.conn_url)
        .ok_or_else(|| format!("{} has no usable address", member.name))?;
    let session = connect_to_address(server, &address, by).await;
    session.map_err(|why| format!("{}: {why}", member.name))
}

/// Opens a session at another PostgreSQL, with the login that may read the files of members.
pub async fn connect_to_address(
    server: &ServerState,
    address: &ServerAddress,
    by: Deadline,
) -> Result<Session, String> {
    let mut last_error = "it has no host".to_owned();
    for target in ConnectTarget::remote(address, server.settings().rewind_login(), 5_000) {
        match Session::open(&target, by).await {
            Ok(session) => return Ok(session),
            Err(why) => last_error = why.to_string(),
        }
    }
    Err(last_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_is_read_whole_or_not_at_all() {
        assert_eq!(decode_hex("00ff7A"), Some(vec![0, 255, 122]));
        assert_eq!(decode_hex(""), Some(Vec::new()));
        for wrong in ["0", "0g", "ä"] {
            assert_eq!(decode_hex(wrong), None, "{wrong}");
        }
    }
}
