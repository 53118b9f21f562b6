//! The read-only routes (status, sessions, reservations, history, events).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lunkeep_common::name::IscsiName;

use crate::manager::gateway::rbd::confirm_reservations;
use crate::manager::inventory::Named;
use crate::manager::model::{self, LunGateway, LunHealth, LunIoStatus, Memory};
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::manager::status::actions::Actions;
use crate::manager::status::problems;

use crate::device::reservation::{Holder, Record, Reservation};
use crate::device::{DeviceType, Nexus};
use crate::image::Disk as _;
use crate::limits::EVENTS_WAIT_MAX;
use crate::manager::inventory::OpenLuns;
use crate::server::config::PortalGroups;
use crate::server::counters::{Operation, Totals};
use crate::server::is_address_missing;
use crate::server::{LunStatus, TargetStatus};
use crate::settings::access::AccessRules;
use crate::settings::part::by_name;
use crate::settings::spec::LunAddress;
use crate::store::audit::timestamp;
use crate::tasks;
use crate::telemetry::holders::{Period, Usage};
use crate::telemetry::ports::Ports;

/// Default number of history entries.
const HISTORY_DEFAULT: usize = 100;
/// How long `await_reports` waits: enough for two polls of the other gateways' heartbeats.
const REPORT_TIMEOUT: Duration = Duration::from_millis(600);

impl Manager {
    /// How many LUNs are served.
    #[must_use]
    pub(crate) fn luns(&self) -> usize {
        self.inventory.targets().values().map(OpenLuns::len).sum()
    }

    pub(crate) async fn status(&self, _: model::Nothing) -> Result<model::Status, ApiError> {
        self.await_reports().await;
        let targets = self.server.targets();
        self.claims.refresh(&self.inventory, &targets).await;
        let actions = Actions::new(&self.inventory, &self.parents);
        let running = self.configuration.running();
        let settings = by_name(&running);
        let no_rules = AccessRules::default();
        let view = |target: TargetStatus| {
            let access = settings.get(&target.name).map_or(&no_rules, |settings| &settings.access);
            self.target_view(target, access, &actions)
        };
        let targets = Vec::from_iter(targets.into_iter().map(view));
        let mut warnings = self.server.warnings();
        warnings.extend(self.configuration.stale_paths());
        warnings.extend(self.server.portals().into_iter().filter_map(missing_address));
        let memory = self.server.memory();
        Ok(model::Status {
            version: env!("CARGO_PKG_VERSION").into(),
            pid: std::process::id(),
            started: timestamp(self.started),
            draining: self.server.is_draining(),
            portals: self.server.portals().iter().map(ToString::to_string).collect(),
            problems: problems::of(&targets, &self.inventory.failed_luns(), &warnings),
            targets,
            memory: Some(Memory { budget: memory.budget, used: memory.used }),
            warnings,
            file_systems: self.monitor.file_systems.lock().values().cloned().collect(),
            has_config_file: self.configuration.file.is_some(),
            temporary: self.configuration.describe_temporary(),
        })
    }

    /// Whether any of a LUN's gateways has yet to confirm that it enforces the latest reservation change.
    fn has_pending_change(&self, target: &IscsiName, number: u16) -> bool {
        self.server.reports(target, number).is_some_and(|reports| reports.earlier_record().is_some())
    }

    /// Waits briefly until all gateways have reported that they enforce each LUN's latest reservation change,
    /// which another gateway may have only just completed.
    async fn await_reports(&self) {
        let (mut luns, deadline) = (self.inventory.luns(), Instant::now() + REPORT_TIMEOUT);
        loop {
            luns.retain(|(at, _)| self.has_pending_change(&at.target, at.number));
            if luns.is_empty() || Instant::now() >= deadline {
                return;
            }
            tokio::time::sleep(REPORT_TIMEOUT / 50).await;
        }
    }

    fn target_view(
        &self,
        target: TargetStatus,
        access: &AccessRules,
        actions: &Actions<'_>,
    ) -> model::Target {
        let own = self.inventory.luns_of(&target.name);
        let is_write_through_forced = self.configuration.running().settings.force_write_through;
        let luns = target.luns.iter().filter_map(|status| {
            let lun = own.get(&status.number)?;
            let is_unusable = lun.disk.with_nbd(|backend| backend.is_unusable()) == Some(true);
            let health = self.server.health(&target.name, status.number).map(|health| LunHealth::of(&health));
            let health = health.map(|health| LunHealth {
                reads_refused: health.reads_refused || is_unusable,
                writes_refused: health.writes_refused || is_unusable,
                ..health
            });
            let io = LunIoStatus::of(&self.server, &target.name, status.number, lun);
            let reservations_pending = self.has_pending_change(&target.name, status.number);
            let gateway = LunGateway::of(lun).map(|gateway| LunGateway { reservations_pending, ..gateway });
            let lost_writers = self.server.lost_writers(&target.name, status.number);
            let named = Named { target: target.name.clone(), number: status.number, lun: lun.clone() };
            let properties = lun.properties();
            let (geometry, image) = (lun.disk.geometry(), lun.image().clone());
            let lun = model::Lun {
                number: status.number,
                path: image.spec.path,
                format: image.format.name().to_owned(),
                size: geometry.size,
                block_size: properties.device_type.logical_block().unwrap_or(geometry.logical_block),
                chain: lun.disk.chain_depth(),
                thin: geometry.thin && properties.device_type == DeviceType::Disk,
                read_only: geometry.read_only || access.read_only_luns.contains(&status.number),
                removable: properties.removable,
                write_through: properties.write_through || is_write_through_forced,
                medium: status.medium && !access.offline_luns.contains(&status.number),
                reserved: status.reserved,
                holder: holder_of(&status.record),
                claim: self.claims.of(lun.naa, &status.record),
                registrations: status.record.registrations.len(),
                erasing: status.erasing.map(|parts| f64::from(parts) / 65536.0),
                tasks: status.tasks,
                serial: properties.serial,
                naa: lun.reported_naa(),
                counted: counted(&status.totals),
            };
            let Usage { summary, periods, .. } = self.server.usage(&target.name, status.number)?;
            Some(model::ServedLun {
                lun,
                device_type: (properties.device_type != DeviceType::Disk)
                    .then(|| properties.device_type.name().into()),
                health,
                io,
                gateway,
                reservations_lost: status.record.lost,
                lost_writes: lost_writers.iter().map(ToString::to_string).collect(),
                used_by: periods.last().and_then(|now| now.node.clone()),
                summary,
                timeline: periods.into_iter().map(period).collect(),
                refusals: actions.of_lun(&named),
            })
        });
        let failed = self.inventory.failed_luns().into_iter().filter(|(at, _)| at.target == target.name);
        let failed = failed.map(|(at, lun)| model::FailedLun {
            number: at.number,
            path: lun.path,
            reason: lun.refusal.for_lun(&at.to_string()).to_string(),
        });
        model::Target {
            failed_luns: failed.collect(),
            snapshot_refusal: actions.of_snapshot(&target.name),
            name: target.name.to_string(),
            alias: target.alias.clone(),
            portal_groups: match &target.portal_groups {
                PortalGroups::All => None,
                PortalGroups::Only(groups) => Some(groups.iter().map(|group| group.0).collect()),
            },
            allow_from: Some(access.sources.to_strings()).filter(|all| !all.is_empty()),
            redirect: target.redirect.as_ref().map(|redirect| model::Redirect {
                to: redirect.to.to_string(),
                permanent: redirect.permanent,
            }),
            sessions: target.sessions,
            luns: luns.collect(),
        }
    }

    pub(crate) async fn sessions(&self, _: model::Nothing) -> Result<model::Sessions, ApiError> {
        let ports = &self.server.events().ports;
        let sessions = self.server.sessions().into_iter().map(|session| {
            let target = session.target.as_ref();
            let name = target.map(|target| ports.name(&session.initiator, target));
            let totals = session.totals;
            let failed =
                totals.check_conditions + totals.reservation_conflicts + totals.busy + totals.aborted;
            model::Session {
                session: session.tsih.0,
                initiator: session.initiator.name.to_string(),
                isid: session.initiator.isid.to_string(),
                target: session.target.as_ref().map(|port| port.name.to_string()),
                portal_group: session.target.as_ref().map(|port| port.portal_group.0),
                peer: session.peer.to_string(),
                since: timestamp(session.since),
                connections: session.connections,
                tasks: session.tasks,
                luns: session.luns,
                commands: totals.commands,
                failed,
                conflicts: totals.reservation_conflicts,
                bytes_read: totals.bytes_out,
                bytes_written: totals.bytes_in,
                node: name.as_ref().map(|name| name.node.clone()),
                relays_for: name.as_ref().and_then(|name| name.relays_for.clone()),
                group: name.and_then(|name| name.group),
                fenced: target.is_some_and(|target| ports.is_fenced(&session.initiator, target)),
            }
        });
        Ok(model::Sessions { sessions: sessions.collect() })
    }

    /// Lists the registrations and reservation holder of each LUN.
    pub(crate) async fn reservations(
        &self,
        request: model::ReservationsQuery,
    ) -> Result<model::Reservations, ApiError> {
        let only = request.lun.as_deref().map(|lun| self.inventory.named(lun)).transpose()?;
        let only = only.map(|named| named.address());
        // Confirm that this gateway's copy of the reservations is current. Include LUNs that seem to have no
        // registrations, because this gateway may have been evicted and missed new registrations.
        let asked = self.inventory.named_where(|at| only.as_ref().is_none_or(|only| only == at)).into_iter();
        futures_util::future::try_join_all(asked.map(confirm_reservations)).await?;
        let ports = &self.server.events().ports;
        let mut here = BTreeSet::new();
        let mut fenced: BTreeMap<IscsiName, BTreeSet<String>> = BTreeMap::new();
        for session in self.server.sessions() {
            let Some(port) = session.target else { continue };
            if ports.is_fenced(&session.initiator, &port) {
                fenced
                    .entry(port.name.clone())
                    .or_default()
                    .insert(ports.name(&session.initiator, &port).node);
            }
            here.insert((session.initiator, port));
        }
        let mut luns = Vec::new();
        let targets = self.server.targets();
        self.claims.refresh(&self.inventory, &targets).await;
        for target in targets {
            let wanted = |status: &&LunStatus| match &only {
                Some(only) => only.target == target.name && only.number == status.number,
                None => status.record.may_have_registrations(),
            };
            for status in target.luns.iter().filter(wanted) {
                let address = LunAddress { target: target.name.clone(), number: status.number };
                let Ok(named) = self.inventory.at(&address) else { continue };
                let path = named.lun.image().spec.path.clone();
                let is_here = |nexus: &Nexus| here.contains(&(nexus.initiator.clone(), nexus.target.clone()));
                let claim = self.claims.of(named.lun.naa, &status.record);
                let lun = reserved_lun(address.to_string(), path, &status.record, ports, is_here);
                let fenced = fenced.get(&target.name).into_iter().flatten().cloned().collect();
                luns.push(model::ReservedLun { claim, fenced, ..lun });
            }
        }
        Ok(model::Reservations { luns })
    }

    /// Reads a LUN's reservation audit trail.
    pub(crate) async fn history(&self, request: model::HistoryQuery) -> Result<model::History, ApiError> {
        let named = self.inventory.named(&request.lun)?;
        confirm_reservations(named.clone()).await?;
        if let Some(reports) = self.server.reports(&named.target, named.number) {
            reports.flush().await;
        }
        let (trail, limit) = (named.lun.folder.audit_trail(), request.limit.unwrap_or(HISTORY_DEFAULT));
        let lines = tasks::spawn_blocking(move || trail.last(limit))
            .await?
            .map_err(|error| ApiError::failed(format!("the audit trail cannot be read: {error}")))?;
        let entry = |mut line: serde_json::Value| {
            // The audit trail lists the removed registrations, and the response counts them.
            let removed = line.get_mut("removed")?;
            *removed = removed.as_array()?.len().into();
            serde_json::from_value(line).ok()
        };
        // Skip lines that were truncated by a full disk.
        Ok(model::History { lun: named.name(), entries: lines.into_iter().filter_map(entry).collect() })
    }

    /// Lists recent events, optionally waiting for one.
    pub(crate) async fn events(&self, request: model::EventsQuery) -> Result<model::Events, ApiError> {
        self.await_reports().await;
        let events = self.server.events();
        let after = request.after.unwrap_or(0);
        if let Some(wait) = request.wait {
            let patience = Duration::from_secs(wait.min(EVENTS_WAIT_MAX));
            // A timeout is not an error: the response then lists no events.
            let _ = tokio::time::timeout(patience, events.wait(after)).await;
        }
        let mut found = events.after(after);
        let last = found.last().map_or(after.min(events.last()), |event| event.number);
        let surplus = found.len().saturating_sub(request.limit.unwrap_or(usize::MAX));
        found.drain(..surplus);
        let events = found.into_iter().map(|event| model::Event {
            number: event.number,
            time: timestamp(event.time),
            kind: event.kind.name().into(),
            subject: event.subject,
            initiator: event.initiator,
            text: event.text,
            ownership: event.holder.is_some(),
            holder: event.holder.flatten(),
            summary: Some(event.summary.text),
            routine: event.summary.is_routine,
            used_by: event.used_by,
            user: event.user,
        });
        Ok(model::Events { events: events.collect(), last })
    }
}

/// The warning for a `portal` whose address this host lacks.
pub(crate) fn missing_address(portal: SocketAddr) -> Option<String> {
    is_address_missing(portal).then(|| {
        format!(
            "this host has no address {}, so nobody can reach the portal {portal} until it appears",
            portal.ip()
        )
    })
}

fn period(Period { since, node, relay, is_gone, is_silent }: Period) -> model::Period {
    model::Period { since: timestamp(since), node, relay, gone: is_gone, silent: is_silent }
}

fn reserved_lun(
    lun: String,
    path: std::path::PathBuf,
    record: &Record,
    ports: &Ports,
    is_here: impl Fn(&Nexus) -> bool,
) -> model::ReservedLun {
    let reservation = record.reservation.as_ref();
    let registrations = record.registrations.iter().map(|(nexus, registration)| model::Registration {
        initiator: nexus.initiator.name.to_string(),
        isid: nexus.initiator.isid.to_string(),
        target_port: nexus.target.to_string(),
        key: registration.key.to_string(),
        holds: reservation.is_some_and(|reservation| match &reservation.holder {
            Holder::AllRegistrants => true,
            Holder::One(holder) => holder == nexus,
        }),
        logged_in: is_here(nexus),
        node: Some(ports.name(&nexus.initiator, &nexus.target).node),
    });
    model::ReservedLun {
        lun,
        path,
        generation: record.generation,
        kind: reservation.map(|reservation| reservation.kind as u8),
        type_name: reservation.map(|reservation| reservation.kind.to_string()),
        holder: holder_of(record),
        claim: None,
        lost: record.lost,
        registrations: registrations.collect(),
        fenced: Vec::new(),
    }
}

fn holder_of(record: &Record) -> Option<String> {
    record.reservation.as_ref().map(holder_name)
}

/// The name of a reservation's holder.
pub(crate) fn holder_name(reservation: &Reservation) -> String {
    match &reservation.holder {
        Holder::AllRegistrants => "all registrants".into(),
        Holder::One(nexus) => nexus.initiator.to_string(),
    }
}

fn counted(totals: &Totals) -> model::Counted {
    let seconds = |operation: Operation| Duration::from_nanos(totals.of(operation).nanos).as_secs_f64();
    let (read, write) = (totals.of(Operation::Read), totals.of(Operation::Write));
    model::Counted {
        reads: read.count,
        read_bytes: read.bytes,
        read_seconds: seconds(Operation::Read),
        writes: write.count,
        write_bytes: write.bytes,
        write_seconds: seconds(Operation::Write),
        unmaps: totals.of(Operation::Unmap).count,
        flushes: totals.of(Operation::Flush).count,
        errors: totals.operations.iter().map(|part| part.errors).sum(),
    }
}
