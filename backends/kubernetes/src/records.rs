//! All records except the lock: annotations of an object, compared by that object's version.

use crate::layout::{
    BOOTSTRAP_ANNOTATION, ClusterObject, changes_to_remove, changes_to_write, has_digest, read,
    version_of,
};
use crate::objects::{Object, ObjectKind};
use crate::pod::{REVISION_LABEL, is_up_to_date, labels, without_leader_labels};
use crate::store::{KubernetesStore, WriteResult};
use async_trait::async_trait;
use hathi_dcs::kv::Records;
use hathi_dcs::kv::watch_cache::KeyValue;
use hathi_dcs::{DcsError, Deadline, Expect, MemberData, Version};
use serde_json::{Value, json};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Pause between two attempts on an object that changed meanwhile.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// Number of attempts if the object changes between the read and the write.
const MAX_ATTEMPTS: u32 = 20;

fn too_many_conflicts(name: &str) -> DcsError {
    DcsError::unreachable("kubernetes", 0, format!("the object of {name} changed at every attempt"))
}

impl KubernetesStore {
    fn object_of(&self, name: &str) -> Result<ClusterObject, DcsError> {
        ClusterObject::of(name)
            .ok_or_else(|| self.not_retriable(format!("there is no record {name}")))
    }

    async fn write_annotations(
        &self,
        name: &str,
        value: &str,
        expect: Expect,
        by: Deadline,
    ) -> Result<Object, DcsError> {
        let target = self.object_of(name)?;
        let changes = changes_to_write(name, value);
        // Each renewal changes the version of this object, so the version says nothing about the record.
        if target == ClusterObject::Leader && expect != Expect::Anything {
            return self
                .patch_as_owner(&changes, by)
                .await?
                .ok_or_else(|| DcsError::conflict(name));
        }
        let patch = |version| self.patch(target, &changes, None, version, false, by);
        let create = || self.create(target, &changes, None, false, by);
        let same = |object: &Object| read(name, &object.annotations).as_deref() == Some(value);
        let mut may_be_written = false;
        for _ in 0..MAX_ATTEMPTS {
            match expect {
                Expect::Anything => match patch(None).await? {
                    WriteResult::Written(object) => return Ok(object),
                    WriteResult::Conflict { .. } => {}
                    WriteResult::Absent { .. } => {
                        if let WriteResult::Written(object) = create().await? {
                            return Ok(object);
                        }
                    }
                },
                // To the API server, a version of 0 would mean no version at all. (INV-25)
                Expect::Version(Version(0)) => return Err(DcsError::conflict(name)),
                Expect::Version(Version(version)) if !has_digest(name) => {
                    match patch(Some(version)).await? {
                        WriteResult::Written(object) => return Ok(object),
                        // The store has the wanted value, and an attempt of this call had no answer: that
                        // attempt wrote it, or another client that wanted the same value.
                        WriteResult::Conflict { was_retried: true } => {
                            let stored = self.get(target, false, by).await?;
                            let is_mine = stored.filter(same);
                            return is_mine.ok_or_else(|| DcsError::conflict(name));
                        }
                        WriteResult::Conflict { was_retried: false }
                        | WriteResult::Absent { .. } => {
                            return Err(DcsError::conflict(name));
                        }
                    }
                }
                // The API server cannot check these. So the object is read, and written if it has not changed since.
                Expect::Absent | Expect::Version(_) => {
                    let stored = self.get(target, false, by).await?;
                    let version = stored.as_ref().and_then(|object| {
                        let value = read(name, &object.annotations)?;
                        Some(Version(version_of(name, &value, object.version)))
                    });
                    let is_met = expect == version.map_or(Expect::Absent, Expect::Version);
                    let result = match stored {
                        Some(object) if may_be_written && same(&object) => return Ok(object),
                        _ if !is_met => return Err(DcsError::conflict(name)),
                        None => create().await?,
                        Some(object) => patch(Some(object.version)).await?,
                    };
                    match result {
                        WriteResult::Written(object) => return Ok(object),
                        WriteResult::Conflict { was_retried }
                        | WriteResult::Absent { was_retried } => {
                            may_be_written |= was_retried;
                        }
                    }
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(too_many_conflicts(name))
    }

    async fn remove_annotations(
        &self,
        name: &str,
        expect: Expect,
        by: Deadline,
    ) -> Result<(), DcsError> {
        let target = self.object_of(name)?;
        let changes = changes_to_remove(name);
        let has_record = |object: &Object| read(name, &object.annotations).is_some();
        let version = match expect {
            Expect::Absent => {
                return match self.get(target, false, by).await?.filter(has_record) {
                    Some(_) => Err(DcsError::conflict(name)),
                    None => Ok(()),
                };
            }
            Expect::Version(Version(0)) => return Err(DcsError::conflict(name)),
            Expect::Version(Version(version)) => Some(version),
            Expect::Anything => None,
        };
        for _ in 0..MAX_ATTEMPTS {
            match (self.patch(target, &changes, None, version, false, by).await?, expect) {
                (WriteResult::Written(_), _) | (WriteResult::Absent { .. }, Expect::Anything) => {
                    return Ok(());
                }
                (WriteResult::Conflict { .. }, Expect::Anything) => {
                    tokio::time::sleep(RETRY_PAUSE).await
                }
                (
                    WriteResult::Conflict { was_retried: true }
                    | WriteResult::Absent { was_retried: true },
                    _,
                ) => {
                    let gone = self.get(target, false, by).await?.is_none_or(|o| !has_record(&o));
                    return if gone { Ok(()) } else { Err(DcsError::conflict(name)) };
                }
                (WriteResult::Conflict { .. } | WriteResult::Absent { .. }, _) => {
                    return Err(DcsError::conflict(name));
                }
            }
        }
        Err(too_many_conflicts(name))
    }

    /// True if this member owns the lock, as far as it has seen.
    fn leads(&self) -> bool {
        let holder = self.cache.lock_holder(self.timing().ttl);
        holder.is_some_and(|holder| !holder.expired && holder.name == self.me.as_str())
    }

    /// Writes this member's labels and record to its Pod in one patch; none if the Pod has both already.
    async fn write_own_pod(&self, value: String, by: Deadline) -> Result<(), DcsError> {
        let (me, data) = (self.me.as_str(), MemberData::parse(&value));
        let labels = labels(&self.config, &data, self.leads());
        let pod = self.cache.pod(me);
        let value = match pod.as_ref().and_then(|pod| pod.labels.get(REVISION_LABEL)) {
            Some(revision) => MemberData { revision: Some(revision.clone()), ..data }.to_wire(),
            None => value,
        };
        if pod.is_some_and(|pod| is_up_to_date(&pod, &labels, &value)) {
            return Ok(());
        }
        match self.patch_pod(me, &labels, Some(&value), by).await {
            Ok(WriteResult::Written(_)) => Ok(()),
            Ok(WriteResult::Absent { .. } | WriteResult::Conflict { .. }) => {
                Err(self.not_retriable(format!(
                    "there is no Pod {me:?} in namespace {:?}; a member's name must be that of its Pod",
                    self.config.namespace
                )))
            }
            Err(error) => {
                if let DcsError::Unreachable { .. } = error {
                    self.cache.forget_pod(me);
                }
                Err(error)
            }
        }
    }

    /// Returns the other Pods that have the leader's label while this member leads, each with the change that removes
    /// it. It makes no request unless there is one.
    async fn read_mislabelled(&self, by: Deadline) -> Result<Vec<(String, Value)>, DcsError> {
        let mislabelled = self.cache.select_pods(|name, pod| {
            let labels = without_leader_labels(&self.config, pod);
            // A Pod that has changed since may be that of a new leader.
            let change = || json!({"labels": labels, "resourceVersion": pod.version.to_string()});
            (name != self.me.as_str() && !labels.is_empty()).then(|| (name.to_owned(), change()))
        });
        if !mislabelled.is_empty() && self.leads() {
            // That Pod may be this member's successor. So the lock is read after the Pods.
            self.get(ClusterObject::Leader, false, by).await?;
        }
        Ok(if self.leads() { mislabelled } else { Vec::new() })
    }

    /// Makes the changes of [`Self::read_mislabelled`]. A missing right is no error: it must not cost this member
    /// its record.
    async fn remove_leader_labels(
        &self,
        mut mislabelled: Vec<(String, Value)>,
        by: Deadline,
    ) -> Result<(), DcsError> {
        let mut refusal = None;
        // Each attempt has a request, so the deadline ends the loop.
        while let Some((name, change)) = mislabelled.pop() {
            match self.patch_pod_metadata(&name, change, by).await {
                Ok(WriteResult::Written(_)) => {
                    tracing::info!("the Pod {name} no longer has the label of the leader");
                }
                Ok(WriteResult::Absent { .. }) => {}
                Ok(WriteResult::Conflict { .. }) => {
                    self.list(ObjectKind::Pods, by).await?;
                    mislabelled = self.read_mislabelled(by).await?;
                }
                Err(DcsError::Refused { why, .. }) => {
                    refusal = Some(format!("the Pod {name} keeps the label of the leader: {why}"));
                }
                Err(error) => return Err(error),
            }
        }
        *self.label_refusal.lock() = refusal;
        Ok(())
    }

    async fn ensure_service(&self, by: Deadline) {
        if self.is_service_ensured.load(Ordering::Relaxed) {
            return;
        }
        let mut is_done = true;
        for object in ClusterObject::ALL {
            match self.create_service(object, by).await {
                Ok(()) => {}
                Err(DcsError::Refused { why, .. }) => tracing::info!(
                    "cannot create the headless Service {} ({why}); without it the control plane may delete the \
                     Endpoints of that name",
                    self.cache.name(object)
                ),
                Err(_) => is_done = false,
            }
        }
        self.is_service_ensured.store(is_done, Ordering::Relaxed);
    }
}

#[async_trait]
impl Records for KubernetesStore {
    async fn set(
        &self,
        name: &str,
        value: String,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        self.own_writes.forget(name);
        match self.write_annotations(name, &value, expect, by).await {
            Ok(object) => {
                let version = Version(version_of(name, &value, object.version));
                self.own_writes.remember(name, KeyValue { value, version: 0, lease: () });
                Ok(version)
            }
            Err(error) => {
                if let DcsError::Unreachable { .. } = error {
                    self.record_uncertain_write();
                }
                Err(error)
            }
        }
    }

    /// Writes this member's Pod. The leader also takes its label from every other Pod, because a member that is dead or
    /// cut off cannot withdraw it, and the Service would lead to both.
    async fn set_member(&self, value: String, by: Deadline) -> Result<(), DcsError> {
        let mislabelled = self.read_mislabelled(by).await?;
        let (written, removed) =
            tokio::join!(self.write_own_pod(value, by), self.remove_leader_labels(mislabelled, by));
        written?;
        self.ensure_service(by).await;
        removed
    }

    /// Writes the empty value that begins a bootstrap. All members write the same value, so this member adds
    /// a mark, which stays until the system identifier is written.
    async fn begin_bootstrap(&self, by: Deadline) -> Result<(), DcsError> {
        let name = "initialize";
        let changes = vec![
            (name, Some(String::new())),
            (BOOTSTRAP_ANNOTATION, Some(self.bootstrap_mark.clone())),
        ];
        for _ in 0..MAX_ATTEMPTS {
            let result = match self.get(ClusterObject::Config, false, by).await? {
                None => self.create(ClusterObject::Config, &changes, None, false, by).await?,
                Some(object) => match object.annotations.get(name) {
                    Some(value) => {
                        let mark = object.annotations.get(BOOTSTRAP_ANNOTATION);
                        let is_mine = value.is_empty() && mark == Some(&self.bootstrap_mark);
                        return if is_mine { Ok(()) } else { Err(DcsError::conflict(name)) };
                    }
                    None => {
                        let version = Some(object.version);
                        self.patch(ClusterObject::Config, &changes, None, version, false, by)
                            .await?
                    }
                },
            };
            if let WriteResult::Written(_) = result {
                return Ok(());
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(too_many_conflicts(name))
    }

    async fn delete(&self, name: &str, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        self.own_writes.forget(name);
        self.remove_annotations(name, expect, by).await
    }

    /// Deletes the objects. The Pods stay, but the member records in them are deleted.
    async fn delete_all(&self, by: Deadline) -> Result<(), DcsError> {
        self.own_writes.forget_all();
        self.delete_objects(by).await?;
        self.list_all(by).await?;
        for name in self.cache.members() {
            self.patch_pod(&name, &Default::default(), None, by).await?;
        }
        Ok(())
    }
}
