//! The manifests in docker/kubernetes: the real API server accepts them, and their Role is sufficient.

use super::harness::{config, member};
use super::rights::everything;
use hathi_dcs::sections::KubernetesSection;
use hathi_test_support::kubernetes::MEMBER;
use hathi_test_support::{Kubernetes, KubernetesOptions, etcd::cache_dir};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;

const MANIFESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docker/kubernetes");

/// Builds the overlay of docs/kubernetes.md with the real Kustomize.
fn overlay() -> Vec<Value> {
    let page = std::fs::read_to_string(format!("{MANIFESTS}/../../docs/kubernetes.md"));
    let page = page.expect("the page");
    let text = page.split("```").find_map(|block| block.strip_prefix("yaml")).expect("an overlay");
    let dir = hathi_test_support::osuser::server_dir("hathi-overlay-");
    std::fs::write(dir.path().join("kustomization.yaml"), text).expect("a file");
    std::os::unix::fs::symlink(MANIFESTS, dir.path().join("base")).expect("a link");
    let built = dir.path().join("built.yaml");
    let mut kubectl = Command::new(cache_dir().join("clients/usr/bin/kubectl"));
    let out = kubectl.arg("kustomize").arg(dir.path()).arg("-o").arg(&built).output();
    let out = out.expect("kubectl runs (scripts/setup fetches it)");
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    documents(&built.to_string_lossy())
}

/// Reads every document of a YAML file, with the parser in Patroni's virtual environment.
fn documents(file: &str) -> Vec<Value> {
    let path = Path::new(MANIFESTS).join(file);
    let out = Command::new(cache_dir().join("patroni-4.1.6/bin/python"))
        .args([
            "-c",
            "import json,sys,yaml; print(json.dumps(list(yaml.safe_load_all(open(sys.argv[1])))))",
        ])
        .arg(&path)
        .output()
        .expect("python runs (scripts/setup makes its environment)");
    assert!(out.status.success(), "{file}: {}", String::from_utf8_lossy(&out.stderr));
    serde_json::from_slice(&out.stdout).expect("JSON")
}

/// The path to which an object is posted.
fn path(object: &Value, namespace: &str) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let version = text(&object["apiVersion"]);
    let root = if version.contains('/') { "apis" } else { "api" };
    let own = text(&object["metadata"]["namespace"]);
    let namespace = if own.is_empty() { namespace } else { &own };
    let kind = format!("{}s", text(&object["kind"]).to_lowercase());
    format!("/{root}/{version}/namespaces/{namespace}/{kind}")
}

/// The manifests are admitted, defaulted and validated, but not stored (`dryRun=All`). Their Role has the rights that
/// the backend needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_api_server_accepts_the_manifests() {
    let kubernetes = Kubernetes::start(KubernetesOptions::default()).await;
    kubernetes.make_namespace("main");
    let mut seen = Vec::new();
    let overlay = overlay();
    let text = json!(overlay).to_string();
    assert!(!text.contains("\"hathi:pg15"), "{text}");
    let files = ["hathi.yaml", "bypass-api-service.yaml"].map(|file| (file, documents(file)));
    for (file, objects) in files.into_iter().chain([("the overlay", overlay)]) {
        for object in objects {
            let kind = object["kind"].as_str().expect("a kind").to_owned();
            let dry = format!("{}?dryRun=All", path(&object, "main"));
            let taken = kubernetes.api("POST", &dry, Some(&object));
            let taken = taken.unwrap_or_else(|why| panic!("{file}: {kind}: {why}"));
            assert_eq!(taken["metadata"]["name"], object["metadata"]["name"]);
            seen.push(kind);
        }
    }
    for kind in ["StatefulSet", "Service", "Role", "RoleBinding", "ServiceAccount", "ConfigMap"] {
        assert!(seen.iter().any(|there| there == kind), "no {kind} among {seen:?}");
    }

    let role = documents("hathi.yaml").into_iter().find(|object| object["kind"] == "Role");
    let role = role.expect("it is there");
    kubernetes.api("POST", &path(&role, "main"), Some(&role)).expect("a Role");
    let binding = json!({
        "metadata": {"name": "test"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "main"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "member"}],
    });
    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/main/rolebindings";
    kubernetes.api("POST", bindings, Some(&binding)).expect("a RoleBinding");
    kubernetes.write_token(MEMBER);
    let config = KubernetesSection { namespace: "main".into(), ..config(&kubernetes) };
    everything(&member(&kubernetes, config, "main", "main-0")).await;
}
