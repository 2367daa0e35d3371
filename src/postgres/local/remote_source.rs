//! Checks the server that a primary cluster is asked to follow, before its writes stop.

use crate::assembly::LocalPostgres;
use futures::future::{join, join_all};
use hathi_dcs::{Deadline, Member};
use hathi_model::upstream::Upstream;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{ConnectTarget, Session};

impl LocalPostgres {
    /// Checks that this member could stream from `source`, and that none of its hosts is one of `members`.
    ///
    /// # Errors
    /// A clause that says why not, or why the source could not be asked by `by`.
    pub async fn check_remote_source(
        &self,
        source: &Upstream,
        members: &[Member],
        by: Deadline,
    ) -> Result<(), String> {
        let urls = members.iter().map(|member| member.data.conn_url.as_deref().unwrap_or_default());
        let of_members = join_all(urls.map(|url| self.identify_servers(url, by)));
        let servers = join(self.identify_servers(&source.conn_url, by), of_members);
        let ((of_source, of_members), history) =
            join(servers, self.rewinder.query_source_history(source, by)).await;
        let is_source = |marks: &Vec<String>| marks.iter().any(|mark| of_source.contains(mark));
        if let Some((member, _)) = members.iter().zip(of_members).find(|(_, it)| is_source(it)) {
            return Err(format!("it is {}, a member of this cluster", member.name));
        }
        history.map(drop).map_err(|error| error.to_string())
    }

    /// Returns what identifies the servers behind a URL: their addresses and, if the user for pg_rewind may log in, the
    /// microseconds of their starts. Those are the same under another name, and through a proxy.
    async fn identify_servers(&self, url: &str, by: Deadline) -> Vec<String> {
        let Some(address) = ServerAddress::from_url(url) else { return Vec::new() };
        let targets = ConnectTarget::remote(&address, self.server.settings().rewind_login(), 2_000);
        let starts = join_all(targets.iter().map(|target| start_time(target, by))).await;
        let addresses = targets.iter().map(|target| format!("{}:{}", target.host, target.port));
        addresses.chain(starts.into_iter().flatten()).collect()
    }
}

async fn start_time(target: &ConnectTarget, by: Deadline) -> Option<String> {
    let session = Session::open(target, by).await.ok()?;
    let row =
        session.row("SELECT extract(epoch FROM pg_postmaster_start_time())", by).await.ok()?;
    row.try_get(0).ok().flatten().map(str::to_owned)
}
