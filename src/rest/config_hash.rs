//! The metric that tells which version of `/config` a member has dealt with.

use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

pub const METRIC_NAME: &str = "hathi_config_hash";
/// The header with the value for a `/config` that is masked, from which a client cannot compute it.
pub const HEADER_NAME: &str = "hathi-config-hash";

/// Returns the value for this document. The order of its keys does not count.
pub fn compute(config: &Map<String, Value>) -> u32 {
    let mut sorted = Value::Object(config.clone());
    sorted.sort_all_objects();
    let digest = Sha256::digest(sorted.to_string());
    digest.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
}
