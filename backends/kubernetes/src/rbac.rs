//! Checks at the start that the Role grants all necessary rights. The lack of a right that only a leader
//! needs would otherwise show when the old leader is dead. (DCS-309, section 9.2 of docs/spec/dcs.md)

use crate::KubernetesConfig;
use crate::servers::{ApiRequest, Servers};
use hathi_dcs::{DcsError, Deadline};
use http::Request;
use http::header::CONTENT_TYPE;
use serde_json::{Value, json};

const OBJECT_VERBS: &[&str] = &["create", "get", "list", "patch", "watch"];
const POD_VERBS: &[&str] = &["list", "patch", "watch"];
const REVIEW_PATH: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";

/// Returns the rights that this configuration's user lacks, each as `verb resource`.
///
/// # Errors
/// Those of every call.
pub async fn missing_rights(
    config: KubernetesConfig,
    by: Deadline,
) -> Result<Vec<String>, DcsError> {
    find_missing_rights(&Servers::new(config.clone()), &config, by).await
}

pub(crate) async fn find_missing_rights(
    servers: &Servers,
    config: &KubernetesConfig,
    by: Deadline,
) -> Result<Vec<String>, DcsError> {
    let objects = if config.use_endpoints { "endpoints" } else { "configmaps" };
    let mut missing_verbs = Vec::new();
    for (resource, verbs) in [(objects, OBJECT_VERBS), ("pods", POD_VERBS)] {
        for verb in verbs {
            let review = json!({
                "apiVersion": "authorization.k8s.io/v1",
                "kind": "SelfSubjectAccessReview",
                "spec": {"resourceAttributes": {
                    "namespace": config.namespace, "resource": resource, "verb": verb,
                }},
            });
            let request = Request::post(REVIEW_PATH).header(CONTENT_TYPE, "application/json");
            let request = request.body(review.to_string().into_bytes());
            let request = request.map_err(|why| DcsError::NotRetriable {
                store: servers.store(),
                why: why.to_string(),
            })?;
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
    Ok(missing_verbs)
}
