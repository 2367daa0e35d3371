//! Checks at the start that the Role grants all necessary rights. The lack of a right that only a leader
//! needs would otherwise show when the old leader is dead.

use crate::layout::{ClusterObject, base};
use crate::servers::{ApiRequest, Servers};
use hathi_dcs::sections::KubernetesSection;
use hathi_dcs::{DcsError, Deadline, MemberName, Scope};
use http::Request;
use http::header::CONTENT_TYPE;
use serde_json::{Value, json};

const OBJECT_VERBS: &[&str] = &["create", "get", "list", "patch", "watch"];
const POD_VERBS: &[&str] = &["list", "patch", "watch"];
const REVIEW_PATH: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";

/// Returns the rights that the member `me` of this cluster lacks, each as `verb resource`. The rights to get and to
/// patch may be limited to the objects of the cluster and to the member's Pod; the lack of the right to patch another
/// Pod shows when it is needed.
///
/// # Errors
/// Those of every call.
pub async fn missing_rights(
    config: KubernetesSection,
    scope: &Scope,
    me: &MemberName,
    by: Deadline,
) -> Result<Vec<String>, DcsError> {
    find_missing_rights(&Servers::new(config.clone()), &config, scope, me, by).await
}

pub(crate) async fn find_missing_rights(
    servers: &Servers,
    config: &KubernetesSection,
    scope: &Scope,
    me: &MemberName,
    by: Deadline,
) -> Result<Vec<String>, DcsError> {
    let objects = if config.use_endpoints { "endpoints" } else { "configmaps" };
    let mut missing_verbs = Vec::new();
    let of_objects = ClusterObject::ALL.map(|it| it.object(&base(scope), config.use_endpoints));
    let of_pod = [me.to_string()];
    for (resource, verbs, names) in
        [(objects, OBJECT_VERBS, of_objects.as_slice()), ("pods", POD_VERBS, of_pod.as_slice())]
    {
        let requests = verbs.iter().flat_map(|verb| match *verb {
            "get" | "patch" => names.iter().map(|name| (*verb, name.as_str())).collect(),
            _ => vec![(*verb, "")],
        });
        for (verb, name) in requests.collect::<Vec<_>>() {
            let review = json!({
                "apiVersion": "authorization.k8s.io/v1",
                "kind": "SelfSubjectAccessReview",
                "spec": {"resourceAttributes": {
                    "namespace": config.namespace, "resource": resource, "verb": verb, "name": name,
                }},
            });
            let request = Request::post(REVIEW_PATH).header(CONTENT_TYPE, "application/json");
            let request = request.body(review.to_string().into_bytes());
            let request = request.map_err(|why| DcsError::not_retriable(servers.store(), why))?;
            let kind = "selfsubjectaccessreviews";
            let call = ApiRequest { verb: "create", kind, request, is_for_lock: false };
            let response = servers.call(by, &call).await?;
            let review_result = serde_json::from_slice::<Value>(&response.body).unwrap_or_default();
            // Without a clear "no" the right does not count as missing.
            if review_result["status"]["allowed"].as_bool() == Some(false) {
                missing_verbs.push(format!("{verb} {resource}"));
            }
        }
    }
    missing_verbs.dedup();
    Ok(missing_verbs)
}
