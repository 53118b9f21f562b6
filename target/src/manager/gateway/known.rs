//! Shares the record of which disk each initiator last saw under each LUN number with the [other
//! gateways](crate::gateway::known).
//!
//! As with the server's local record, a failure is only logged.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use lunkeep_common::name::IscsiName;

use super::config_store::call_ceph;
use crate::gateway::GatewayError;
use crate::gateway::known::{InitiatorDisks, KnownRecord, Places};
use crate::manager::inventory::Inventory;
use crate::server::ServerHandle;
use crate::settings::model::ServeSpec;
use crate::store::known_disks::KnownDisks;
use crate::tasks;
use crate::topology::known_disks::learn;
use crate::volume::lun::{Prepared, PreparedLun};

/// How often the known disks are exchanged with other gateways. A login triggers an exchange immediately.
const INTERVAL: Duration = Duration::from_secs(1);
/// An identifier that matches no disk.
const UNKNOWN_DISK: u64 = 0;

/// For each target, the record in Ceph of which disk each initiator last saw under each LUN number.
#[derive(Default)]
pub(crate) struct KnownRecords(BTreeMap<IscsiName, KnownRecord>);

/// A RADOS client for each namespace that holds one of `luns`; `None` if there is no RBD LUN.
fn places<'a>(luns: impl IntoIterator<Item = &'a Arc<PreparedLun>>) -> Option<Places> {
    let luns = Vec::from_iter(luns.into_iter().filter_map(|lun| lun.gateway()));
    (!luns.is_empty()).then(|| Places::of(luns))
}

async fn read(spec: &ServeSpec, target: &IscsiName, places: Option<Places>) -> Option<KnownRecord> {
    let (gateway, places, name) = (spec.ceph.gateway.clone()?, places?, target.clone());
    let record = call_ceph(move || KnownRecord::read(&name, gateway, &places)).await;
    record.inspect_err(|refusal| warn(target, &refusal.to_string())).ok()
}

/// The disk that `initiator` last used under `number`, according to this server's `local` record.
fn local_disk(local: &KnownDisks, target: &IscsiName, initiator: &str, number: u16) -> Option<u64> {
    local.nexuses.get(&format!("{initiator} {target}"))?.get(&number).copied()
}

/// Returns the known-disk entries to merge into `local` from a `record` just read from Ceph. These are the
/// other gateways' entries, plus any of this gateway's entries that are missing or different in `local`.
/// Local entries are lost if the gateway is reinstalled or its portal changes.
fn initial_entries(record: &mut KnownRecord, target: &IscsiName, local: &KnownDisks) -> InitiatorDisks {
    let mut entries = record.take_news();
    for (initiator, number, shared) in record.own_entries() {
        let disk = match local_disk(local, target, initiator, number) {
            None => shared,
            Some(disk) if disk == shared => continue,
            // The local record and the record in Ceph name different disks, and either could be newer, so
            // force the initiator to rescan the LUN.
            Some(_) => UNKNOWN_DISK,
        };
        entries.entry(initiator.clone()).or_default().insert(number, disk);
    }
    entries
}

fn warn(target: &IscsiName, error: &str) {
    tracing::warn!(%target, %error, "cannot share the disks that initiators have with other gateways");
}

impl KnownRecords {
    /// Adds to `known` the disks that initiators have used through any gateway. Call before the server
    /// accepts logins.
    pub(crate) async fn read(spec: &ServeSpec, prepared: &Prepared, known: &mut KnownDisks) -> Self {
        let mut records = Self::default();
        for target in &prepared.targets {
            if let Some(mut record) = read(spec, &target.name, places(target.luns.values())).await {
                let entries = initial_entries(&mut record, &target.name, known);
                let changed = learn(known.nexuses.clone().into_iter(), &target.name, &entries);
                known.nexuses.extend(changed);
                records.0.insert(target.name.clone(), record);
            }
        }
        records
    }

    /// Starts a thread that periodically exchanges the known-disk records with the other gateways.
    pub(crate) fn keep(mut self, spec: &ServeSpec, inventory: &Arc<Inventory>) {
        let Some(gateway) = spec.ceph.gateway.clone() else { return };
        let logins = inventory.server.known_disks_savers().add();
        let inventory = Arc::downgrade(inventory);
        let work = move || {
            let mut errors = BTreeMap::new();
            loop {
                // Use each `SaveRequest` only as a wake-up. Drop it without reporting success, because the
                // requester is waiting for a local save, and this thread writes to Ceph.
                drop(logins.recv_timeout(INTERVAL));
                logins.try_iter().for_each(drop);
                let found = inventory.upgrade().map(|it| (it.target_names(), it.server.known_disks()));
                let Some((targets, local)) = found else { return };
                self.0.retain(|target, _| targets.contains(target));
                for target in targets {
                    let exchanged = self.exchange(&inventory, &gateway, &target, &local);
                    let error = exchanged.err().map(|error| error.to_string());
                    if errors.insert(target.clone(), error.clone()).flatten() != error {
                        error.iter().for_each(|error| warn(&target, error));
                    }
                }
            }
        };
        if let Err(error) = tasks::spawn_thread("known-disks", work) {
            tracing::warn!(%error, "cannot share the disks that initiators have with other gateways");
        }
    }

    fn exchange(
        &mut self,
        inventory: &Weak<Inventory>,
        gateway: &str,
        target: &IscsiName,
        local: &KnownDisks,
    ) -> Result<(), GatewayError> {
        // Keep no reference to a LUN during the Ceph calls, which may hang.
        let found = |inventory: Arc<Inventory>| {
            Some((places(inventory.luns_of(target).values())?, inventory.server.clone()))
        };
        let Some((places, server)) = inventory.upgrade().and_then(found) else { return Ok(()) };
        let record = self.0.entry(target.clone()).or_insert_with(|| KnownRecord::new(target, gateway.into()));
        // Overwrite this gateway's entries in Ceph where they differ from the local record. This discards
        // rescans made by sessions that have since logged out. Otherwise, if a tool rescanned a replaced LUN
        // using a guest's initiator name, the guest could write to the new disk without rescanning.
        let mut using = server.disks_in_use(target);
        for (initiator, number, shared) in record.own_entries() {
            if let Some(disk) = local_disk(local, target, initiator, number).filter(|disk| *disk != shared) {
                using.entry(initiator.clone()).or_default().entry(number).or_insert(disk);
            }
        }
        let exchanged = record.exchange(&places, &using);
        server.learn_disks(target, &record.take_news());
        exchanged
    }
}

/// Reads the disks that initiators have used through any gateway. Call it before serving `luns` in `target`.
pub(crate) async fn learn_disks(
    server: &ServerHandle,
    spec: &ServeSpec,
    target: &IscsiName,
    luns: &BTreeMap<u16, Arc<PreparedLun>>,
) {
    if let Some(mut record) = read(spec, target, places(luns.values())).await {
        server.learn_disks(target, &initial_entries(&mut record, target, &server.known_disks()));
    }
}
