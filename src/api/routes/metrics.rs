//! `GET /metrics`: Prometheus text. Patroni's block comes first, byte for byte, then our own
//! metrics.

use crate::context::ApiContext;
use crate::metrics::page::MetricsPage;
use crate::render::response;
use crate::render::response_cache::RenderedResponses;
use crate::render::status_document::{Positions, is_unlocked};
use crate::routes::read_request::get;
use hathi_dcs::{Millis, Role, State, Timeline, boottime, timestamp};
use hathi_model::archive::ArchiveStatus;
use hathi_model::backup::BackupStatus;
use hathi_model::client_sessions::ConnectionUse;
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::fast_failover::check_armed;
use hathi_model::problem::Problem;
use hathi_model::settings::EMULATED_VERSION;
use hathi_model::settings::FastFailoverMode;
use hathi_model::wraparound::CounterAge;
use hathi_rest::config_hash;
use http::StatusCode;
use warp::filters::BoxedFilter;
use warp::reply::Response;

pub fn routes(context: &ApiContext) -> BoxedFilter<(Response,)> {
    get(context, "metrics", |context, _| {
        let now = boottime();
        let rendered = context.responses.at(now);
        context.responses.refresh_if_stale(&rendered, now);
        let mut page = render(&rendered, now);
        render_lease(&rendered, now, &mut page);
        render_voters(&rendered, now, &mut page);
        render_survival(&rendered, &mut page);
        render_fast_failover(&rendered, now, &mut page);
        page.gauge(
            "hathi_holds_floating_address",
            "1 while the machine of this member has the floating address.",
            u8::from(rendered.snapshot.check_results.get().holds_floating_address),
        );
        rendered.snapshot.agent_metrics.render(&mut page);
        render_backup(&rendered.snapshot.backup, &mut page);
        render_archive(rendered.snapshot.archive, &mut page);
        render_certificates(&rendered.snapshot.certificate_expiries, &mut page);
        render_wraparound(rendered.snapshot.counter_ages, &mut page);
        render_connections(rendered.snapshot.connection_use, &mut page);
        render_problems(&rendered.snapshot.problems, &mut page);
        let help =
            "Hash of the dynamic configuration that this member has applied; 0 before the first.";
        page.gauge(config_hash::METRIC_NAME, help, rendered.snapshot.config_hash);
        context.http_metrics.render(&mut page);
        response::plain(StatusCode::OK, page.text)
    })
}

fn labels(rendered: &RenderedResponses) -> String {
    let escape = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let snapshot = &rendered.snapshot;
    format!(
        "scope=\"{}\",name=\"{}\"",
        escape(&snapshot.settings.scope),
        escape(snapshot.settings.me.as_str())
    )
}

/// Adds the failures that the cluster survives. Nothing without a view.
fn render_survival(rendered: &RenderedResponses, page: &mut MetricsPage) {
    let Some(survival) = rendered.survival() else { return };
    let help = "Machines that may fail together, whichever they are, while the cluster goes on accepting writes.";
    page.gauge("hathi_failures_survived", help, survival.failures);
}

/// Adds whether fast failover is armed, or else why not. Nothing while it is off, or without a view.
fn render_fast_failover(rendered: &RenderedResponses, now: Millis, page: &mut MetricsPage) {
    let Some(view) = rendered.snapshot.valid_view(now) else { return };
    let mode = ClusterSettings::stored(view).fast_failover;
    if mode == FastFailoverMode::Off {
        return;
    }
    let obstacle = check_armed(view).err().map_or("", |why| why.obstacle.as_str());
    let name = "hathi_fast_failover_armed";
    let help = "1 while the standbys watch the primary, 0 while an obstacle leaves the failover to the lease.";
    page.header("gauge", name, help);
    let labels = format!(",mode=\"{}\",obstacle=\"{obstacle}\"", mode.as_str());
    page.series(name, &labels, u8::from(obstacle.is_empty()));
}

/// Adds the age of the last good backup, by this member's wall clock. Nothing before the first one.
fn render_backup(status: &BackupStatus, page: &mut MetricsPage) {
    if let Some((started, verified)) = status.verification {
        let age = (chrono::Utc::now() - started).num_seconds().max(0);
        page.gauge(
            "hathi_backup_verification_age_seconds",
            "Time since the last verification began.",
            age,
        );
        page.gauge(
            "hathi_backup_verified",
            "1 if the last verification has succeeded, else 0.",
            u8::from(verified.is_some()),
        );
        let help = "Time that the restore and the recovery took in the last verification.";
        verified
            .iter()
            .for_each(|it| page.gauge("hathi_backup_restore_seconds", help, it.restore_seconds));
    }
    let Some(started) = status.last_good else { return };
    let age = chrono::Utc::now().signed_duration_since(started).num_seconds().max(0);
    page.gauge("hathi_backup_age_seconds", "Time since the last good backup began.", age);
    if let Some(too_old_at) = status.too_old_at {
        page.gauge(
            "hathi_backup_max_age_seconds",
            "Age of the last good backup at which the second time of the schedule after it comes.",
            too_old_at.signed_duration_since(started).num_seconds(),
        );
    }
}

/// Adds what a primary knows of its archive.
fn render_archive(status: ArchiveStatus, page: &mut MetricsPage) {
    if let Some((age, timeout)) = status.unarchived {
        page.gauge(
            "hathi_unarchived_age_seconds",
            "Age of the oldest commit that is not archived; 0 if all are.",
            age,
        );
        page.gauge("hathi_archive_timeout_seconds", "The primary's archive_timeout.", timeout);
    }
    if let Some((from, until)) = status.restorable {
        page.gauge(
            "hathi_restorable_from_timestamp_seconds",
            "Start of the newest range that the repository can restore.",
            from.timestamp(),
        );
        page.gauge(
            "hathi_restorable_until_timestamp_seconds",
            "End of that range, when the repository was last listed.",
            until.timestamp(),
        );
    }
}

/// Adds one series for each file with certificates.
fn render_certificates(expiries: &[(String, u64)], page: &mut MetricsPage) {
    let name = "hathi_certificate_expiry_timestamp_seconds";
    if !expiries.is_empty() {
        page.header("gauge", name, "Time at which the certificate of this setting expires.");
    }
    for (setting, expires_at) in expiries {
        page.series(name, &format!(",setting=\"{setting}\""), expires_at);
    }
}

/// Adds the ages of the oldest IDs of a primary.
fn render_wraparound(ages: Option<[CounterAge; 2]>, page: &mut MetricsPage) {
    let Some(ages) = ages else { return };
    let name = "hathi_wraparound_age";
    let help = "Age of the oldest unfrozen transaction ID or multixact ID of a primary; writes stop near 2.1 billion.";
    page.header("gauge", name, help);
    for CounterAge { counter, age, .. } in ages {
        page.series(name, &format!(",counter=\"{}\"", counter.as_str()), age);
    }
}

fn render_connections(connections: Option<ConnectionUse>, page: &mut MetricsPage) {
    let Some(ConnectionUse { used, limit }) = connections else { return };
    page.gauge("hathi_client_connections", "Sessions of clients on this server.", used);
    let help =
        "Number of sessions from which this server refuses clients without a reserved connection.";
    page.gauge("hathi_client_connections_limit", help, limit);
}

/// Adds one series for each problem that lasts.
fn render_problems(problems: &[Problem], page: &mut MetricsPage) {
    if !problems.is_empty() {
        page.header("gauge", "hathi_problem", "1 while this member has a problem of this kind.");
    }
    for problem in problems {
        page.series("hathi_problem", &format!(",kind=\"{}\"", problem.kind.as_str()), 1);
    }
}

/// Patroni's block, in its order.
fn render(rendered: &RenderedResponses, now: Millis) -> MetricsPage {
    let (snapshot, pg_status) = (&rendered.snapshot, &rendered.pg_status);
    let has_positions = pg_status.positions != Positions::Unknown;
    let details = snapshot.postgres.details.as_ref().filter(|_| has_positions);
    let (location, received, replayed, paused) = match pg_status.positions {
        Positions::Unknown => (0, 0, 0, false),
        Positions::Primary { location } => (location.0, 0, 0, false),
        Positions::Standby { received, replayed, paused } => (0, received.0, replayed.0, paused),
    };
    let is_standby = matches!(pg_status.positions, Positions::Standby { .. });
    let started = details.map(|details| details.postmaster_start_time.as_str());
    let replayed_at =
        details.and_then(|details| details.replayed_timestamp.as_deref()).filter(|_| is_standby);

    let mut page = MetricsPage { labels: labels(rendered), text: String::with_capacity(6000) };
    page.gauge(
        "patroni_version",
        "Patroni semver without periods.",
        padded_version(EMULATED_VERSION),
    );
    page.flag(
        "patroni_postgres_running",
        "Value is 1 if Postgres is running, 0 otherwise.",
        pg_status.state == Some(State::Running),
    );
    page.gauge(
        "patroni_postmaster_start_time",
        "Epoch seconds since Postgres started.",
        epoch(started),
    );
    page.flag(
        "patroni_primary",
        "Value is 1 if this node is the leader, 0 otherwise.",
        pg_status.role == Role::Primary,
    );
    page.put(
        "counter",
        "patroni_xlog_location",
        "Current location of the Postgres transaction log, 0 if this node is not the leader.",
        location,
    );
    page.flag(
        "patroni_standby_leader",
        "Value is 1 if this node is the standby_leader, 0 otherwise.",
        pg_status.role == Role::StandbyLeader,
    );
    page.flag(
        "patroni_replica",
        "Value is 1 if this node is a replica, 0 otherwise.",
        pg_status.role == Role::Replica,
    );
    page.flag(
        "patroni_sync_standby",
        "Value is 1 if this node is a sync standby, 0 otherwise.",
        pg_status.sync_standby,
    );
    page.flag(
        "patroni_quorum_standby",
        "Value is 1 if this node is a quorum standby, 0 otherwise.",
        pg_status.quorum_standby,
    );
    page.put(
        "counter",
        "patroni_xlog_received_location",
        "Current location of the received Postgres transaction log, 0 if this node is not a replica.",
        received,
    );
    page.put(
        "counter",
        "patroni_xlog_replayed_location",
        "Current location of the replayed Postgres transaction log, 0 if this node is not a replica.",
        replayed,
    );
    page.gauge(
        "patroni_xlog_replayed_timestamp",
        "Current timestamp of the replayed Postgres transaction log, 0 if null.",
        epoch(replayed_at),
    );
    page.flag(
        "patroni_xlog_paused",
        "Value is 1 if the Postgres xlog is paused, 0 otherwise.",
        paused,
    );
    if details.is_some() {
        page.flag(
            "patroni_postgres_streaming",
            "Value is 1 if Postgres is streaming, 0 otherwise.",
            pg_status.replication_state == Some("streaming"),
        );
        page.flag(
            "patroni_postgres_in_archive_recovery",
            "Value is 1 if Postgres is replicating from archive, 0 otherwise.",
            pg_status.replication_state == Some("in archive recovery"),
        );
    }
    page.gauge(
        "patroni_postgres_server_version",
        "Version of Postgres (if running), 0 otherwise.",
        details.map_or(0, |details| details.server_version),
    );
    page.flag(
        "patroni_cluster_unlocked",
        "Value is 1 if the cluster is unlocked, 0 if locked.",
        is_unlocked(snapshot, now),
    );
    page.flag(
        "patroni_failsafe_mode_is_active",
        "Value is 1 if failsafe mode is active, 0 if inactive.",
        snapshot.failsafe_active(now),
    );
    page.flag(
        "patroni_failsafe_mode_enabled",
        "Value is 1 if failsafe mode is enabled, 0 otherwise.",
        snapshot.settings.failsafe_mode,
    );
    page.flag(
        "patroni_failsafe_member",
        "Value is 1 if this node is in the failsafe record, 0 otherwise.",
        snapshot
            .failsafe
            .as_ref()
            .is_some_and(|record| record.0.contains_key(snapshot.settings.me.as_str())),
    );
    page.gauge(
        "patroni_postgres_timeline",
        "Postgres timeline of this node (if running), 0 otherwise.",
        Timeline::to_wire(pg_status.timeline),
    );
    page.gauge(
        "patroni_dcs_last_seen",
        "Epoch timestamp when DCS was last contacted successfully by Patroni.",
        snapshot.dcs_last_seen,
    );
    page.flag(
        "patroni_pending_restart",
        "Value is 1 if the node needs a restart, 0 otherwise.",
        !snapshot.postgres.pending_restart.is_empty(),
    );
    page.flag(
        "patroni_is_paused",
        "Value is 1 if auto failover is disabled, 0 otherwise.",
        snapshot.shows_pause(now),
    );
    page.gauge(
        "patroni_postgres_state",
        &format!("Numeric representation of Postgres state.\n{}", state_values_comment()),
        pg_status.state.map_or(-1, State::metric_index),
    );
    page.gauge(
        "patroni_failover_priority",
        "Failover priority of this node, 0 if it never becomes leader.",
        if snapshot.settings.nofailover { 0 } else { snapshot.settings.failover_priority },
    );
    page
}

/// The comment line that lists the number of each state.
fn state_values_comment() -> String {
    let names: Vec<String> = State::ALL
        .iter()
        .map(|state| format!("{}={}", state.metric_index(), metric_name(*state)))
        .collect();
    format!("# Values: {}", names.join(", "))
}

fn metric_name(state: State) -> &'static str {
    match state {
        State::Initdb => "initdb",
        State::InitdbFailed => "initdb_failed",
        State::CustomBootstrap => "custom_bootstrap",
        State::CustomBootstrapFailed => "custom_bootstrap_failed",
        State::CreatingReplica => "creating_replica",
        State::Running => "running",
        State::Starting => "starting",
        State::BootstrapStarting => "bootstrap_starting",
        State::StartFailed => "start_failed",
        State::Restarting => "restarting",
        State::RestartFailed => "restart_failed",
        State::Stopping => "stopping",
        State::Stopped => "stopped",
        State::StopFailed => "stop_failed",
        State::Crashed => "crashed",
    }
}

/// Formats the version `4.1.5` as `040105`.
fn padded_version(version: &str) -> String {
    version.split('.').map(|part| format!("{part:0>2}")).collect()
}

/// Formats a time as seconds since the epoch, with as many decimals as it has; `0` when unknown.
fn epoch(text: Option<&str>) -> String {
    match text.and_then(timestamp::epoch) {
        None => "0".to_owned(),
        Some((seconds, micros)) => {
            let fraction = format!("{micros:06}");
            let fraction = fraction.trim_end_matches('0');
            format!("{seconds}.{}", if fraction.is_empty() { "0" } else { fraction })
        }
    }
}

/// Appends our own metrics of the lease.
fn render_lease(rendered: &RenderedResponses, now: Millis, page: &mut MetricsPage) {
    let left = rendered.snapshot.leader_until.map_or(0, |until| until.since(now));
    let left = format!("{}.{:03}", left / 1000, left % 1000);
    page.gauge("hathi_lease_seconds_left", "Seconds for which this member may still lead.", left);
    let ttl = rendered.snapshot.settings.timing.ttl;
    page.gauge("hathi_ttl_seconds", "The ttl in force, at most what the store supports.", ttl);
}

/// Counts the voters of the embedded store, as long as this member is in touch with it.
fn render_voters(rendered: &RenderedResponses, now: Millis, page: &mut MetricsPage) {
    let Some(store) = rendered.snapshot.valid_view(now).and_then(|view| view.store.as_ref()) else {
        return;
    };
    let voters = store.voters();
    page.gauge("hathi_dcs_voters", "Voters of the embedded store.", voters.total);
    page.gauge(
        "hathi_dcs_voters_answering",
        "Voters of the embedded store that answer its leader.",
        voters.answering,
    );
}
