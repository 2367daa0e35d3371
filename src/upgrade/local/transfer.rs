//! Sends the bundle from one agent to another, in pieces.
//!
//! The REST API may admit every client, and the bundle has the hashes of all passwords. So a request proves that its
//! sender knows the password of the replication user, who may read those hashes anyway.

use crate::local::LocalUpgrader;
use async_trait::async_trait;
use data_encoding::HEXLOWER;
use hathi_dcs::{ClusterView, Deadline};
use hathi_disk::on_disk;
use hathi_model::command::OperatorReply;
use hathi_model::restore::is_plain_word;
use hathi_model::upgrade::{Bundle, Upgrade};
use hmac::{Hmac, KeyInit, Mac};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::Sha256;
use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt};

/// Size of a piece in bytes, below the largest answer that an agent reads.
const PIECE_BYTES: u64 = 1_000_000;
/// Time limit in milliseconds for one piece.
const PIECE_LIMIT_MS: u64 = 10_000;

/// Sends `POST /upgrade_bundle` to another member.
#[async_trait]
pub trait BundleClient: Send + Sync {
    /// Returns the status and the body of the answer; the error is a line for the operator.
    async fn request_piece(
        &self,
        api_url: &str,
        request: &Value,
        by: Deadline,
    ) -> Result<(u16, Vec<u8>), String>;
}

#[derive(Serialize, Deserialize)]
struct PieceRequest {
    id: String,
    offset: u64,
    /// In hexadecimal.
    proof: String,
}

impl LocalUpgrader {
    /// `None`: nothing would keep strangers from the bundle.
    fn proof_for(&self, id: &str) -> Option<Hmac<Sha256>> {
        let settings = self.postgres.settings();
        let password =
            settings.replication.password.as_deref().filter(|password| !password.is_empty());
        let key = password.or(self.is_api_protected.then_some(""))?;
        let mac = Hmac::new_from_slice(key.as_bytes()).ok()?;
        Some(mac.chain_update("hathi upgrade bundle ").chain_update(id))
    }

    /// Answers `POST /upgrade_bundle` with the piece at the requested offset.
    ///
    /// # Errors
    /// 400: the request is wrong. 403: so is its proof. 404: this member has no such bundle.
    pub async fn serve_piece(&self, request: Value) -> Result<Vec<u8>, OperatorReply> {
        let request =
            PieceRequest::deserialize(request).ok().filter(|request| is_plain_word(&request.id));
        let request =
            request.ok_or_else(|| OperatorReply::new(400, "expected id, offset and proof"))?;
        let proof = HEXLOWER.decode(request.proof.as_bytes()).unwrap_or_default();
        if self.proof_for(&request.id).is_none_or(|expected| expected.verify_slice(&proof).is_err())
        {
            return Err(OperatorReply::new(
                403,
                "the members must have the same password of the replication user",
            ));
        }
        let path = self.layout(&request.id).bundle();
        let piece = on_disk(move || {
            let (mut file, mut piece) = (File::open(path)?, Vec::new());
            file.seek(SeekFrom::Start(request.offset))?;
            file.take(PIECE_BYTES).read_to_end(&mut piece).map(|_| piece)
        });
        piece.await.map_err(|_| OperatorReply::new(404, "this member has no such bundle"))
    }

    /// `None`: the member would send the bundle, and has none.
    async fn fetch_piece(
        &self,
        api_url: &str,
        id: &str,
        offset: u64,
    ) -> Result<Option<Vec<u8>>, String> {
        let unprotected = "the bundle needs protection: set a password for the replication user, or restapi.authentication";
        let proof =
            HEXLOWER.encode(&self.proof_for(id).ok_or(unprotected)?.finalize().into_bytes());
        let request = serde_json::json!(PieceRequest { id: id.to_owned(), offset, proof });
        match self.client.request_piece(api_url, &request, Deadline::in_ms(PIECE_LIMIT_MS)).await? {
            (200, piece) => Ok(Some(piece)),
            (404, _) => Ok(None),
            (status, text) => Err(format!(
                "{api_url} does not send the bundle: {status} {:.200}",
                String::from_utf8_lossy(&text)
            )),
        }
    }

    /// Checks that the leader would send its bundle to this member.
    pub(super) async fn check_transfer(
        &self,
        upgrade: &Upgrade,
        view: &ClusterView,
    ) -> Result<(), String> {
        let leader = view
            .member(&upgrade.leader)
            .filter(|leader| leader.name != self.postgres.settings().name);
        match leader.and_then(|leader| leader.data.api_url.as_ref()) {
            Some(api_url) => self.fetch_piece(api_url, &upgrade.id, 0).await.map(drop),
            None => Ok(()),
        }
    }

    /// Fetches the bundle from this member. Its hash is checked when it is unpacked.
    pub(super) async fn fetch_bundle(
        &self,
        api_url: &str,
        id: &str,
        bundle: &Bundle,
    ) -> Result<(), String> {
        let mut offset = 0;
        while offset < bundle.bytes {
            let piece =
                self.fetch_piece(api_url, id, offset).await?.filter(|piece| !piece.is_empty());
            let piece = piece.ok_or_else(|| format!("{api_url} does not have the bundle"))?;
            let (path, start) = (self.layout(id).bundle(), offset);
            offset += piece.len() as u64;
            on_disk(move || {
                let file = OpenOptions::new()
                    .write(true)
                    .create(true)
                    .truncate(start == 0)
                    .mode(0o600)
                    .open(path)?;
                file.write_all_at(&piece, start)
            })
            .await?;
        }
        Ok(())
    }
}
