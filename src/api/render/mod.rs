//! Rendering of responses: their constructors, the status document, and the cache.

pub mod response;
pub mod response_cache;
pub mod status_document;
