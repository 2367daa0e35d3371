//! The progress of a copy while a program makes it.

use super::node::Node;
use hathi_model::effects::CloneMethod;
use hathi_model::ports::Postgres;
use hathi_postgres::settings::ReplicaMethod;
use hathi_test_support::wait;

/// An observation tells how much a program has copied and how much the source has, and nothing of a copy that has
/// failed.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_by_any_program_is_measured() {
    let alpha = Node::primary("alpha").await;
    let beta = Node::new("beta");
    let (data, end) = (beta.data(), beta.dir.path().join("end"));
    let base = data.join("base");
    let body = format!(
        "mkdir -p {0} && head -c 5000 /dev/zero > {0}/part\nwhile [ ! -e {1} ]; do sleep 0.1; done\nexit 1",
        base.display(),
        end.display()
    );
    let command = beta.script("copy.sh", &body).display().to_string();
    beta.change(|settings| {
        settings.create_replica_methods = vec!["own".into()];
        let method = ReplicaMethod { command, ..ReplicaMethod::default() };
        settings.replica_methods.insert("own".into(), method);
    });
    let (pg, source) = (beta.pg.clone(), alpha.upstream());
    let copy =
        hathi_tasks::spawn(
            async move { pg.clone_from(&source, CloneMethod::ConfiguredMethods).await },
        );
    let measured = wait::until("a measured copy", || async {
        let progress = beta.observe().await.copy_progress;
        let is_whole = progress.is_some_and(|progress| progress.copied_bytes == 5000);
        progress.filter(|_| is_whole).ok_or_else(|| format!("{progress:?}"))
    });
    let progress = measured.await.unwrap();
    // An empty cluster has some 20 MB.
    assert!(progress.total_bytes > Some(1_000_000), "{progress:?}");
    std::fs::write(end, "").unwrap();
    copy.await.unwrap().unwrap_err();
    assert_eq!(beta.observe().await.copy_progress, None);
}
