//! Metrics in the Prometheus text format, version 0.0.4, computed at each scrape.
//!
//! Cardinality is bounded: no series is labelled by initiator, only the first [`METRICS_LUNS_MAX`] LUNs have
//! their own series, and the latency histograms are sums over all LUNs.

use lunkeep_console::metrics::Text;

use crate::image::Disk as _;
use crate::limits::METRICS_LUNS_MAX;
use crate::lun::health::State;
use crate::manager::gateway::status::{Gateways, LunGateway};
use crate::manager::luns::limit::LunIoStatus;
use crate::manager::state::Manager;
use crate::server::TargetStatus;
use crate::server::counters::{LATENCY_BOUNDS, Operation, OperationTotals};

/// The metrics of a server.
pub(super) fn of(manager: &Manager) -> String {
    let (totals, targets, sessions) =
        (manager.server.totals(), manager.server.targets(), manager.server.sessions());
    let mut text = Text::default();
    text.process();
    text.single("targets", "gauge", "Targets that are served.", targets.len());
    let served: usize = targets.iter().map(|target| target.luns.len()).sum();
    text.single("luns", "gauge", "LUNs that are served.", served);
    text.single("sessions", "gauge", "Sessions that are logged in.", sessions.len());
    let draining = u8::from(manager.server.is_draining());
    text.single("draining", "gauge", "1 while the server is draining and refuses logins.", draining);
    text.single("sessions_begun_total", "counter", "Sessions that began.", totals.sessions_begun);
    let about = "Connections that failed, during or after login.";
    text.single("connections_failed_total", "counter", about, totals.connections_failed);
    let faults = manager.server.faults().iter().filter(|fault| !fault.over).count();
    text.single("faults", "gauge", "Active injected faults.", faults);
    text.head("erasures_total", "counter", "Erasures of a medium (FORMAT UNIT, SANITIZE) that ended.");
    text.value("erasures_total", &[("outcome", "done")], totals.erasures);
    text.value("erasures_total", &[("outcome", "failed")], totals.erasures_failed);
    let commands = &totals.commands;
    text.single("commands_total", "counter", "Completed SCSI commands.", commands.commands);
    text.head("commands_failed_total", "counter", "SCSI commands completed with a status other than GOOD.");
    for (status, count) in [
        ("check_condition", commands.check_conditions),
        ("reservation_conflict", commands.reservation_conflicts),
        ("busy", commands.busy),
        ("task_aborted", commands.aborted),
    ] {
        text.value("commands_failed_total", &[("status", status)], count);
    }
    let about = "Duration of I/O operations on all LUNs, including queueing.";
    text.head("operation_duration_seconds", "histogram", about);
    for operation in Operation::ALL {
        histogram(&mut text, "operation_duration_seconds", operation.name(), totals.operations.of(operation));
    }
    let states =
        manager.inventory.with_health().into_iter().map(|(at, _, health)| (at, health.report().state));
    let states: Vec<_> =
        states.chain(manager.inventory.failed_luns().into_keys().map(|at| (at, State::Failed))).collect();
    text.head("luns_by_health", "gauge", "LUNs in each health state.");
    for state in State::ALL {
        let count = states.iter().filter(|(_, own)| *own == state).count();
        text.value("luns_by_health", &[("state", state.name())], count);
    }
    text.head("lun_health", "gauge", "1 for the health state that the LUN is in, 0 for the others.");
    for (at, own) in states.iter().take(METRICS_LUNS_MAX) {
        for state in State::ALL {
            let labels =
                [("target", at.target.as_str()), ("lun", &at.number.to_string()), ("state", state.name())];
            text.value("lun_health", &labels, u8::from(*own == state));
        }
    }
    luns(&mut text, manager, &targets);
    io(&mut text, manager);
    gateways(&mut text, manager);
    text.finish()
}

fn gateways(text: &mut Text, manager: &Manager) {
    let gateways = Gateways::of(&manager.inventory).gateways;
    if gateways.is_empty() {
        return;
    }
    text.head("gateway_up", "gauge", "1 while the gateway is a member of the group.");
    gateways.iter().for_each(|it| text.value("gateway_up", &[("gateway", &it.name)], u8::from(it.up)));
    text.head("gateway_luns", "gauge", "LUNs that the gateway owns.");
    gateways.iter().for_each(|it| text.value("gateway_luns", &[("gateway", &it.name)], it.luns.len()));
    let luns = manager.inventory.luns().into_iter();
    let luns: Vec<_> = luns.filter_map(|(at, lun)| Some((at, LunGateway::of(&lun)?))).collect();
    let takeovers: u64 = luns.iter().map(|(_, lun)| lun.takeovers).sum();
    let about = "LUNs that this gateway took over from a failed one.";
    text.single("takeovers_total", "counter", about, takeovers);
    text.head("lun_owner_info", "gauge", "The gateway that owns the LUN, if one does.");
    for (at, lun) in luns.iter().take(METRICS_LUNS_MAX) {
        let Some(owner) = &lun.owner else { continue };
        let labels = [("target", at.target.as_str()), ("lun", &at.number.to_string()), ("gateway", owner)];
        text.value("lun_owner_info", &labels, 1);
    }
}

fn io(text: &mut Text, manager: &Manager) {
    let memory = manager.server.memory();
    text.single("memory_budget_bytes", "gauge", "Memory budget for data in flight.", memory.budget);
    text.single("memory_used_bytes", "gauge", "Part of the memory budget in use.", memory.used);
    let luns = manager.inventory.luns().into_iter().take(METRICS_LUNS_MAX).filter_map(|(at, lun)| {
        LunIoStatus::of(&manager.server, &at.target, at.number, &lun)
            .map(|io| (at.target, at.number.to_string(), io))
    });
    let luns: Vec<_> = luns.collect();
    text.head("lun_io_info", "gauge", "The I/O engine and cache mode of the LUN.");
    for (target, lun, io) in &luns {
        let labels =
            [("target", target.as_str()), ("lun", lun), ("engine", &io.engine), ("cache", &io.cache)];
        text.value("lun_io_info", &labels, 1);
    }
    let mut limits = |name: &str, about: &str, limit: fn(&LunIoStatus) -> Option<u64>| {
        text.head(name, "gauge", about);
        for (target, lun, io) in &luns {
            if let Some(limit) = limit(io) {
                text.value(name, &[("target", target.as_str()), ("lun", lun)], limit);
            }
        }
    };
    limits("lun_iops_limit", "Limit in requests per second, if there is one.", |io| io.iops);
    limits("lun_bandwidth_limit_bytes", "Limit in bytes per second, if there is one.", |io| io.bandwidth);
}

/// The labels and data for one LUN's time series.
struct Lun<'a> {
    target: &'a str,
    number: String,
    path: String,
    status: &'a crate::server::LunStatus,
    size: u64,
    chain: usize,
}

fn luns(text: &mut Text, manager: &Manager, targets: &[TargetStatus]) {
    let inventory = manager.inventory.targets();
    let all = targets.iter().flat_map(|target| {
        let own = inventory.get(&target.name);
        target.luns.iter().filter_map(move |status| {
            let lun = own?.get(&status.number)?;
            Some(Lun {
                target: target.name.as_str(),
                number: status.number.to_string(),
                path: lun.image().spec.path.display().to_string(),
                status,
                size: lun.disk.geometry().size,
                chain: lun.disk.chain_depth(),
            })
        })
    });
    let mut all: Vec<Lun<'_>> = all.collect();
    let about = format!("LUNs beyond the first {METRICS_LUNS_MAX}, which have no series of their own.");
    text.single("luns_without_series", "gauge", &about, all.len().saturating_sub(METRICS_LUNS_MAX));
    all.truncate(METRICS_LUNS_MAX);
    let mut counter = |name: &str, about: &str, value: fn(&OperationTotals) -> f64| {
        text.head(name, "counter", about);
        for lun in &all {
            for operation in Operation::ALL {
                let labels = [("target", lun.target), ("lun", &lun.number), ("operation", operation.name())];
                text.value(name, &labels, value(lun.status.totals.of(operation)));
            }
        }
    };
    counter("lun_operations_total", "Operations on the medium.", |op| op.count as f64);
    counter("lun_errors_total", "Operations on the medium that failed.", |op| op.errors as f64);
    counter("lun_bytes_total", "Bytes transferred.", |op| op.bytes as f64);
    counter("lun_operation_seconds_total", "Total duration of I/O operations.", |op| op.nanos as f64 / 1e9);
    let mut gauge = |name: &str, about: &str, value: fn(&Lun<'_>) -> Option<f64>| {
        text.head(name, "gauge", about);
        for (lun, value) in all.iter().filter_map(|lun| Some((lun, value(lun)?))) {
            text.value(name, &[("target", lun.target), ("lun", &lun.number)], value);
        }
    };
    gauge("lun_size_bytes", "Size of the LUN.", |lun| Some(lun.size as f64));
    gauge("lun_chain_files", "Files in the image chain, including parents.", |lun| Some(lun.chain as f64));
    gauge("lun_medium", "1 while a medium is loaded.", |lun| Some(lun.status.medium.into()));
    let about = "Part of the medium that is erased, while FORMAT UNIT or SANITIZE runs.";
    gauge("lun_erased_ratio", about, |lun| Some(f64::from(lun.status.erasing?) / 65536.0));
    gauge("lun_reserved", "1 while an initiator holds a reservation.", |lun| {
        Some(lun.status.reserved.into())
    });
    let about = "Registrations for persistent reservations.";
    gauge("lun_registrations", about, |lun| Some(lun.status.record.registrations.len() as f64));
    let about = "PRGENERATION, incremented on each change of registrations.";
    gauge("lun_reservation_generation", about, |lun| Some(lun.status.record.generation.into()));
    gauge("lun_tasks", "Commands in flight.", |lun| Some(lun.status.tasks as f64));
    text.head("lun_info", "gauge", "The image of the LUN.");
    for lun in &all {
        text.value("lun_info", &[("target", lun.target), ("lun", &lun.number), ("path", &lun.path)], 1);
    }
}

#[expect(clippy::cast_precision_loss, reason = "a float is what the format has")]
fn histogram(text: &mut Text, name: &str, operation: &str, totals: &OperationTotals) {
    let mut below = 0;
    for (bucket, count) in totals.buckets.iter().enumerate() {
        below += count;
        let bound =
            LATENCY_BOUNDS.get(bucket).map_or("+Inf".into(), |micros| (*micros as f64 / 1e6).to_string());
        text.value(&format!("{name}_bucket"), &[("operation", operation), ("le", &bound)], below);
    }
    text.value(&format!("{name}_sum"), &[("operation", operation)], totals.nanos as f64 / 1e9);
    text.value(&format!("{name}_count"), &[("operation", operation)], totals.count);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_buckets_are_cumulative() {
        let mut text = Text::default();
        let mut totals = OperationTotals { count: 3, nanos: 1_500_000_000, ..OperationTotals::default() };
        totals.buckets[0] = 2;
        totals.buckets[1] = 1;
        histogram(&mut text, "t", "read", &totals);
        let text = text.finish();
        assert!(text.contains("le=\"0.00005\"} 2\n") && text.contains("le=\"0.0001\"} 3\n"), "{}", text);
        assert!(
            text.contains("le=\"+Inf\"} 3\n")
                && text.ends_with("_sum{operation=\"read\"} 1.5\nlunkeep_t_count{operation=\"read\"} 3\n")
        );
    }
}
