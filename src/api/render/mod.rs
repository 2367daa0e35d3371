//! Rendering of responses: the status document, JSON in Patroni's format, and the cache of rendered
//! responses.

pub mod byte_size;
pub mod handover;
pub mod response;
pub mod response_cache;
pub mod status_document;
