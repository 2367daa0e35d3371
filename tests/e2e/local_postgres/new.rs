//! Creation and removal of data directories.

use super::node::{Node, bin_dir, eventually, soon, stop};
use hathi_dcs::{Role, State, Timeline};
use hathi_model::effects::{CloneMethod, PgError, StartMode, StopMode};
use hathi_model::observation::{ControlState, DataDirContent, ServerStatus};
use hathi_model::ports::Postgres;
use hathi_postgres::settings::{BootstrapMethod, CustomBootstrap};
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

/// `post_bootstrap` is called at its time, one callback runs, and the log has no password.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_has_its_users_and_files() {
    let node = Node::new("alpha");
    assert_eq!(node.observe().await.data_dir, DataDirContent::Empty);
    let hook = node.dir.path().join("post_bootstrap");
    let body = format!(
        "echo \"$@\" > {0}; env | grep ^PG >> {0}; {1} -XAtc \"{2}\" \"$1\" >> {0}",
        hook.display(),
        bin_dir().join("psql").display(),
        "SELECT 'roles', string_agg(rolname, ',') FROM pg_roles WHERE rolname !~ '^pg_'"
    );
    let command = node.script("hook.sh", &body).display().to_string();
    let told = node.dir.path().join("told");
    let callback = node.script("told.sh", &format!("echo \"$@\" >> {}", told.display()));
    node.change(|settings| {
        for action in ["on_start", "on_stop", "on_restart", "on_reload", "on_role_change"] {
            settings.callbacks.insert(action.into(), callback.display().to_string());
        }
        settings.parameters.insert("log_statement".into(), "all".into());
        settings.bootstrap.post_bootstrap = Some(command);
        settings.bootstrap.initdb = vec![
            ("encoding".into(), Some("UTF8".into())),
            ("data-checksums".into(), None),
            ("no-sync".into(), None),
        ];
    });
    node.pg.bootstrap().await.unwrap();
    assert_eq!(node.observe().await.system_id, None, "not while bootstrapping");
    node.pg.post_bootstrap().await.unwrap();
    let seen = node.observe().await;
    assert_eq!((seen.state, seen.role), (State::Running, Role::Primary));
    assert!(matches!(seen.server, ServerStatus::Primary { timeline: Timeline(1), .. }), "{seen:?}");
    assert!(seen.system_id.is_some() && seen.alive && seen.is_primary);
    let details = seen.details.unwrap();
    assert!(details.server_version >= 130_000, "{details:?}");
    assert!(details.postmaster_start_time.ends_with("+00:00"), "{details:?}");
    let roles = node
        .sql("SELECT string_agg(rolname || rolsuper || rolreplication || rolcanlogin, ',' ORDER BY rolname) FROM pg_roles WHERE rolname !~ '^pg_'")
        .await;
    assert_eq!(roles, "postgrestruetruetrue,replicatorfalsetruetrue,rewinderfalsefalsetrue");
    let granted = node
        .sql("SELECT has_function_privilege('rewinder', 'pg_read_binary_file(text)', 'EXECUTE')")
        .await;
    assert_eq!(granted, "t");
    assert_eq!(node.sql("SHOW recovery_init_sync_method").await, "syncfs");
    let said = std::fs::read_to_string(&hook).unwrap();
    assert!(said.contains("dbname=postgres user=postgres host=localhost port="), "{said}");
    assert!(
        said.contains("PGOPTIONS=-c synchronous_commit=local -c statement_timeout=0"),
        "{said}"
    );
    assert!(said.ends_with("\nroles|postgres\n"), "it logs in, before the other roles: {said}");
    let log = std::fs::read_to_string(node.dir.path().join("server.log")).unwrap();
    assert!(log.contains("statement: ") && !log.contains("dummy-"), "{log}");
    for file in ["postgresql.conf", "postgresql.base.conf", "pg_hba.conf", "pg_ident.conf"] {
        let at = node.data().join(file);
        assert_eq!(std::fs::metadata(&at).unwrap().mode() & 0o777, 0o600, "{file}");
        let copy = std::fs::read(node.data().join(format!("{file}.backup"))).unwrap();
        assert_eq!(std::fs::read(at).unwrap(), copy, "{file}");
    }
    // The built-in reader and pg_controldata agree.
    let control = node.pg.control(soon()).await.unwrap();
    assert_eq!(control.state, ControlState::InProduction);
    let tool = node.tool("pg_controldata", &[&node.data().display().to_string()]);
    assert!(tool.contains(control.system_id.as_ref().unwrap().as_str()), "{tool}");
    assert!(tool.contains(&format!("{}", control.checkpoint)), "{tool}");
    eventually("on_start is told, and nothing else", async || {
        std::fs::read_to_string(&told).is_ok_and(|text| text == "on_start primary test\n")
    })
    .await;
}

/// A cancelled clone leaves neither a process nor a directory behind.
#[tokio::test(flavor = "multi_thread")]
async fn a_running_clone_can_be_cancelled() {
    let alpha = Node::primary("alpha").await;
    let beta = Node::new("beta");
    // About 20 MB at 32 kB a second: the clone does not end by itself.
    beta.change(|settings| settings.basebackup = vec![("max-rate".into(), Some("32k".into()))]);
    let (pg, source) = (beta.pg.clone(), alpha.upstream());
    let clone =
        hathi_tasks::spawn(
            async move { pg.clone_from(&source, CloneMethod::ConfiguredMethods).await },
        );
    let copies = async || {
        let copying = "SELECT count(*) FROM pg_stat_replication WHERE state = 'backup'";
        alpha.sql(copying).await == "1" && beta.data().exists()
    };
    eventually("it is copying", copies).await;
    assert_eq!(beta.observe().await.state, State::CreatingReplica);
    beta.pg.cancel();
    assert_eq!(clone.await.unwrap(), Err(PgError::Cancelled));
    eventually("the source has no backup connection left", async || {
        alpha.sql("SELECT count(*) FROM pg_stat_replication").await == "0"
    })
    .await;
    assert_eq!(beta.observe().await.data_dir, DataDirContent::Empty);
    let refused = beta.pg.clone_from(&alpha.upstream(), CloneMethod::ConfiguredMethods).await;
    assert_eq!(refused, Err(PgError::Cancelled), "until the flag is cleared");
    beta.pg.clear_cancel();
    beta.change(|settings| settings.basebackup = Vec::new());
    beta.pg.clone_from(&alpha.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    // Dropping the future cancels the clone, too.
    beta.change(|settings| settings.basebackup = vec![("max-rate".into(), Some("32k".into()))]);
    let source = alpha.upstream();
    tokio::select! {
        ended = beta.pg.clone_from(&source, CloneMethod::ConfiguredMethods) => panic!("{ended:?}"),
        () = eventually("it is copying again", copies) => {}
    }
    eventually("its child is gone", async || {
        alpha.sql("SELECT count(*) FROM pg_stat_replication").await == "0"
    })
    .await;
}

/// Each method gets its own arguments. What a failed method with `keep_data` leaves does not block the member.
#[tokio::test(flavor = "multi_thread")]
async fn custom_replica_methods_are_tried_in_order() {
    let node = Node::new("beta");
    let words = node.dir.path().join("words");
    let half = format!("mkdir -p {}/base; echo no luck; exit 1", node.data().display());
    node.script("first.sh", &half);
    let body = format!(
        "echo \"$@\" > {0}; echo \"$PGKRBSRVNAME\" > {0}.krb; mkdir -p {1}/global; {2}; exit 0",
        words.display(),
        node.data().display(),
        looks_complete(&node.data())
    );
    node.script("second.sh", &body);
    let path = |name: &str| node.dir.path().join(name).display().to_string();
    let (first, second) = (path("first.sh"), path("second.sh"));
    node.change(|settings| {
        settings.create_replica_methods = vec!["first".into(), "second".into()];
        let method = |command| hathi_postgres::settings::ReplicaMethod {
            command,
            arguments: vec![("threads".into(), "4".into())],
            ..Default::default()
        };
        settings.replica_methods.insert("first".into(), method(first));
        settings.replica_methods.insert("second".into(), method(second));
    });
    // These are not for the remote cluster, which is copied by pg_basebackup; nothing listens there.
    let remote = hathi_model::upstream::Upstream { remote: true, ..node.upstream() };
    assert!(
        node.pg.clone_from(&remote, CloneMethod::ConfiguredMethods).await.is_err()
            && !words.exists()
    );
    node.pg.clone_from(&node.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    let said = std::fs::read_to_string(&words).unwrap();
    let expected = format!(
        "--threads=4 --scope=test --role=replica --datadir={} --connstring=dbname=postgres \
         user=replicator host=127.0.0.1 port={}\n",
        node.data().display(),
        node.pg.settings().port
    );
    assert_eq!(said, expected);
    // Without a leader, only a method that supports it is used.
    node.change(|settings| {
        settings.krbsrvname = Some("elephants".into());
        settings.create_replica_methods =
            vec!["second".into(), "first".into(), "basebackup".into()];
        for (name, method) in &mut settings.replica_methods {
            method.no_leader = name == "second";
        }
    });
    node.pg.clone_from(&node.upstream(), CloneMethod::WithoutLeader).await.unwrap();
    assert!(std::fs::read_to_string(&words).unwrap().ends_with("--connstring=\n"));
    let service = std::fs::read_to_string(node.dir.path().join("words.krb")).unwrap();
    assert_eq!(service, "elephants\n");
    node.change(|settings| settings.create_replica_methods = vec!["first".into()]);
    let error =
        node.pg.clone_from(&node.upstream(), CloneMethod::ConfiguredMethods).await.unwrap_err();
    assert!(error.to_string().ends_with("status: 1; the agent's log has its output"), "{error}");
    let has = |name: &str| node.data().join(name).exists();
    assert!(has("PG_VERSION") && !has("base"), "the old data are back");
    node.pg.remove_data_dir().await.unwrap();
    node.pg.clone_from(&node.upstream(), CloneMethod::ConfiguredMethods).await.unwrap_err();
    assert!(!node.data().exists(), "nothing is left of a failed copy");
    node.change(|settings| {
        for method in settings.replica_methods.values_mut() {
            method.keep_data = true;
        }
    });
    node.pg.clone_from(&node.upstream(), CloneMethod::ConfiguredMethods).await.unwrap_err();
    assert!(node.data().join("base").exists());
    let seen = node.observe().await;
    assert_eq!(seen.data_dir, DataDirContent::Empty, "the next cycle copies again");
    assert!(
        seen.copy_failure
            .is_some_and(|why| why.contains("exit status: 1") && !why.contains("no luck"))
    );
}

/// What a method has written when its agent is lost does not count, whether it makes a standby or a cluster. The next
/// agent ends that method, and the next attempt finds an empty directory.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_counts_only_after_its_method_has_ended() {
    for (is_bootstrap, parent_mode) in [(false, 0o700), (false, 0o500), (true, 0o700)] {
        let node = Node::new("beta");
        let (parent, pid) = (node.dir.path().join("parent"), node.dir.path().join("pid"));
        let data = parent.join("data");
        std::fs::create_dir_all(&data).unwrap();
        let body = format!(
            "mkdir -p {0}; [ -z \"$(ls -A {0})\" ] || exit 1; mkdir {0}/global; {1}\n\
             [ -f {2} ] && exit 0; echo $$ > {2}.new; mv {2}.new {2}; exec sleep 600",
            data.display(),
            looks_complete(&data),
            pid.display()
        );
        let command = node.script("copy.sh", &body).display().to_string();
        node.change(|settings| {
            (settings.data_dir, settings.config_dir) = (data.clone(), data.clone());
            settings.create_replica_methods = vec![command.clone()];
            let custom = CustomBootstrap { command, ..Default::default() };
            settings.bootstrap.method = BootstrapMethod::Custom(custom);
        });
        let fill = async |node: &Node| {
            if is_bootstrap {
                return node.pg.bootstrap().await;
            }
            node.pg.clone_from(&node.upstream(), CloneMethod::ConfiguredMethods).await
        };
        std::fs::set_permissions(&parent, Permissions::from_mode(parent_mode)).unwrap();
        // An agent that is killed does nothing more, not even what the end of a future does.
        let mut lost = Box::pin(fill(&node));
        tokio::select! {
            ended = &mut lost => panic!("{ended:?}"),
            () = eventually("half a copy", async || pid.exists()) => {}
        }
        let next = node.another_agent();
        assert_eq!(next.observe().await.data_dir, DataDirContent::Empty);
        let refusal = next.pg.start(StartMode::AsStandby(None), soon()).await.unwrap_err();
        assert!(refusal.to_string().contains("did not finish"), "{refusal}");

        // No server can recover these files, so the bootstrap fails in its next step.
        assert_eq!(fill(&next).await.is_ok(), !is_bootstrap);
        std::fs::set_permissions(&parent, Permissions::from_mode(0o700)).unwrap();
        assert!(
            !hathi_postgres::data_dir::unfinished_copy::is_marked(&data)
                && data.join("PG_VERSION").exists()
        );
        assert_eq!(parent.join("data.failed/PG_VERSION").exists(), is_bootstrap);
        assert!(lost.await.unwrap_err().to_string().contains("SIGKILL"));
    }
}

/// Returns the commands that make a directory look like a finished copy.
fn looks_complete(data: &std::path::Path) -> String {
    format!("echo 15 > {0}/PG_VERSION; touch {0}/global/pg_control", data.display())
}

/// A data directory that cannot be removed itself, like a mount point, is emptied and used again.
#[tokio::test(flavor = "multi_thread")]
async fn a_mount_point_is_emptied_and_used_again() {
    let node = Node::new("beta");
    let parent = node.dir.path().join("parent");
    let data = parent.join("data");
    std::fs::create_dir_all(data.join("base")).unwrap();
    std::fs::write(data.join("PG_VERSION"), "15\n").unwrap();
    let copy = format!("mkdir {}/global; {}", data.display(), looks_complete(&data));
    let copy = node.script("copy.sh", &copy);
    node.change(|settings| {
        settings.data_dir = data.clone();
        settings.config_dir = data.clone();
        settings.create_replica_methods = vec![copy.display().to_string()];
    });
    std::fs::set_permissions(&parent, Permissions::from_mode(0o500)).unwrap();
    let removed = node.pg.remove_data_dir().await;
    let left = std::fs::read_dir(&data).map(Iterator::count);
    let copied = node.pg.clone_from(&node.upstream(), CloneMethod::ConfiguredMethods).await;
    // Otherwise the directory of the test could not be removed.
    std::fs::set_permissions(&parent, Permissions::from_mode(0o700)).unwrap();
    assert_eq!((removed, left.ok(), copied), (Ok(()), Some(0), Ok(())));
    assert!(data.join("global").is_dir());
}

/// A failed directory is renamed, and a removed one is gone.
#[tokio::test(flavor = "multi_thread")]
async fn failed_and_unwanted_directories() {
    let node = Node::new("alpha");
    node.change(|settings| settings.bootstrap.method = BootstrapMethod::Never);
    assert!(node.pg.bootstrap().await.is_err());
    assert_eq!(node.observe().await.data_dir, DataDirContent::Empty, "nothing touched");
    node.change(|settings| {
        settings.bootstrap.method = BootstrapMethod::Initdb;
        settings.bootstrap.post_bootstrap = Some("sh -c 'echo hopeless; exit 7'".into());
    });
    node.pg.bootstrap().await.unwrap();
    let error = node.pg.post_bootstrap().await.unwrap_err();
    assert!(error.to_string().contains("exit status: 7"), "{error}");
    assert!(node.pg.set_data_dir_aside().await.is_err(), "not while it runs");
    assert!(node.pg.remove_data_dir().await.is_err(), "not while it runs");
    stop(&node, StopMode::Immediate, false, None).await;
    node.pg.set_data_dir_aside().await.unwrap();
    assert!(node.dir.path().join("data.failed/PG_VERSION").exists());
    let seen = node.observe().await;
    assert_eq!((seen.data_dir, seen.role), (DataDirContent::Empty, Role::Uninitialized));
    std::fs::rename(node.dir.path().join("data.failed"), node.data()).unwrap();
    node.pg.remove_data_dir().await.unwrap();
    assert!(!node.data().exists());
}

/// The directory does not exist yet. A replica has its source's base file.
#[tokio::test(flavor = "multi_thread")]
async fn the_configuration_may_live_elsewhere() {
    let node = Node::new("alpha");
    let conf = node.dir.path().join("conf/alpha");
    node.change(|settings| {
        settings.config_dir = conf.clone();
        settings.pg_hba.clear();
        settings.bootstrap.pg_hba = vec!["host app app 10.9.0.0/16 reject".into()];
    });
    node.pg.bootstrap().await.unwrap();
    node.pg.post_bootstrap().await.unwrap();
    assert_eq!(
        node.sql("SHOW config_file").await,
        conf.join("postgresql.conf").display().to_string()
    );
    assert_eq!(node.sql("SHOW hba_file").await, conf.join("pg_hba.conf").display().to_string());
    let base = std::fs::read_to_string(conf.join("postgresql.base.conf")).unwrap();
    assert!(base.contains("dynamic_shared_memory_type"), "{base}");
    let hba = std::fs::read_to_string(conf.join("pg_hba.conf")).unwrap();
    assert!(hba.contains("127.0.0.1/32"), "initdb's lines: {hba}");
    assert!(hba.ends_with("\nhost app app 10.9.0.0/16 reject\n"), "{hba}");
    let beta = Node::new("beta");
    beta.change(|settings| settings.use_slots = false);
    beta.pg.clone_from(&node.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
    let copied = std::fs::read_to_string(beta.data().join("postgresql.base.conf")).unwrap();
    assert_eq!(copied, base);
    beta.pg.start(StartMode::AsStandby(Some(node.upstream())), soon()).await.unwrap();
    beta.streams().await;
}
