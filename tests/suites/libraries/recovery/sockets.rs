//! The initiator and the target over real sockets, through a relay that corrupts, drops and disconnects.
//!
//! Each worker has its own blocks. Every write carries a unique tag, which the medium counts. An acknowledged
//! write must land exactly once, and both reads and the final medium must hold the worker's last write.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::login::{DigestPolicy, Offer};
use lunkeep_common::name::{IscsiName, Isid};
use lunkeep_common::scsi::Lun;
use lunkeep_initiator::iscsi::engine::{Config, Error, Initiator, LunHandle, Session};
use lunkeep_initiator::iscsi::session::Timing;
use lunkeep_target::image::Disk;
use lunkeep_target::server::config::IoConfig;
use lunkeep_target::server::config::{LunConfig, ReservationConfig, ServerConfig, Settings, UnitConfig};
use lunkeep_target::store::MemoryParameters;
use lunkeep_tests::counting_disk::{CountingDisk, TAG_LEN, Tag};
use lunkeep_tests::faulty_relay::{Faults, FaultyRelay, Without};
use lunkeep_tests::in_process::{InProcess, memory_disk, server_config, target_config};
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::{report, unit};
use tokio::runtime::Runtime;

const TARGET: &str = "iqn.2024-01.invalid.lunkeep:recovery";
const BLOCK: u32 = 512;
/// Number of blocks per worker. Each command writes or reads all of them.
const BLOCKS: u32 = 48;
const WORKERS: u64 = 6;

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
struct Plan {
    level: u8,
    connections: u16,
    faults: Faults,
    without: Without,
    /// How many times each worker writes its blocks and reads them back.
    rounds: u64,
    /// The timeout for a command, and then for its abort.
    command: Duration,
}

const NO_FAULTS: Faults = Faults { damage: 0, loss: 0, header: 0, cut: 0 };
const PLAN: Plan = Plan {
    level: 1,
    connections: 1,
    faults: NO_FAULTS,
    without: Without::Nothing,
    rounds: 12,
    command: Duration::from_secs(60),
};

fn rounds(plan: Plan) -> Plan {
    if report::long_tier() { Plan { rounds: plan.rounds * 20, ..plan } } else { plan }
}

fn serve() -> (InProcess, Arc<CountingDisk>) {
    let disk = Arc::new(CountingDisk::new(memory_disk()));
    (InProcess::start(Runtime::new().unwrap(), config(&disk), IoConfig::default(), Vec::new()), disk)
}

fn config(disk: &Arc<CountingDisk>) -> ServerConfig {
    let naa = vec![0x30, 0, 0, 0, 0, 0, 0, 9];
    let device = unit::device(&**disk, naa, "RECOVERY".into());
    let (reservations, parameters) = (ReservationConfig::in_memory(), Arc::new(MemoryParameters::default()));
    let unit = Arc::new(UnitConfig { device, disk: disk.clone(), reservations, parameters });
    let mut settings = Settings::default();
    settings.offer = Offer {
        max_connections: 4,
        error_recovery_level: 2,
        default_time2wait: 0,
        max_recv_data_segment_length: 4096,
        max_burst_length: 8192,
        first_burst_length: 4096,
        ..settings.offer
    };
    settings.session.recovery_interval = Duration::from_millis(100);
    ServerConfig { settings, ..server_config(vec![target_config(TARGET, vec![LunConfig::new(0, unit)])]) }
}

fn initiator(plan: Plan, initial_r2t: bool) -> Initiator {
    let identity = lunkeep_initiator::iscsi::engine::Identity {
        name: "iqn.2024-01.invalid.lunkeep:initiator".parse().unwrap(),
        isid: Isid([0x80, 0, 0, 0, 0, 7]),
    };
    let mut config = Config::new(identity).unwrap();
    config.offer = Offer {
        header_digest: DigestPolicy::Require,
        data_digest: DigestPolicy::Require,
        max_recv_data_segment_length: 4096,
        max_burst_length: 8192,
        first_burst_length: 4096,
        initial_r2t,
        immediate_data: !initial_r2t,
        ..Offer::initiator()
    }
    .validate()
    .unwrap();
    config.timing = Timing {
        command: plan.command,
        answer: plan.command,
        silence: Duration::from_secs(5),
        ping: plan.command,
        recovery: Duration::from_millis(150),
    };
    Initiator::new(config.with_recovery(plan.connections, plan.level).unwrap())
}

/// A worker's data for one round: a tag, followed by bytes derived from it.
fn content(worker: u64, number: u64, seed: u64) -> (Tag, Bytes) {
    let mut data = vec![0; (BLOCKS * BLOCK) as usize];
    Random::new(seed ^ worker << 40 ^ number).fill(&mut data);
    data[..8].copy_from_slice(&worker.to_be_bytes());
    data[8..TAG_LEN].copy_from_slice(&number.to_be_bytes());
    (data[..TAG_LEN].try_into().unwrap(), data.into())
}

/// Runs a worker's writes and reads, and returns the last data written.
///
/// # Errors
/// Describes the first failed command or wrong data. Above level 0, neither may occur.
async fn work(
    lun: LunHandle,
    disk: Arc<CountingDisk>,
    worker: u64,
    rounds: u64,
    seed: u64,
) -> Result<Bytes, String> {
    let lba = worker * u64::from(BLOCKS);
    let mut last = Bytes::new();
    for round in 0..rounds {
        let (tag, data) = content(worker, round, seed);
        lun.write(lba, data.clone(), BLOCK).await.map_err(|error| format!("write {round}: {error}"))?;
        if disk.times(&tag) != 1 {
            return Err(format!("write {round} was answered and came {} times", disk.times(&tag)));
        }
        let read = lun.read(lba, BLOCKS, BLOCK).await.map_err(|error| format!("read {round}: {error}"))?;
        if read != data {
            return Err(format!("read {round} brings other data than was written"));
        }
        last = data;
    }
    Ok(last)
}

/// Runs `plan` at error recovery level 1 or 2. No command may fail.
fn run_plan(plan: Plan, run: u64) -> Result<[u64; 4], String> {
    let seed = seed(&format!("{plan:?}, run {run}"));
    let (server, disk) = serve();
    let relay = FaultyRelay::to(server.portal(), plan.faults, plan.without, seed);
    let (address, name) = (relay.portal().to_string().parse().unwrap(), TARGET.parse::<IscsiName>().unwrap());
    server.runtime.block_on(async {
        let session = initiator(plan, seed.is_multiple_of(2))
            .login(&address, &name)
            .await
            .map_err(|e| e.to_string())?;
        let parameters = &session.info().parameters;
        assert_eq!(
            (parameters.error_recovery_level, parameters.max_connections),
            (plan.level, plan.connections)
        );
        let lun = session.lun(Lun(0));
        lun.ready().await.map_err(|error| format!("TEST UNIT READY: {error}"))?;
        let workers: Vec<_> = (0..WORKERS)
            .map(|worker| tokio::spawn(work(lun.clone(), disk.clone(), worker, plan.rounds, seed)))
            .collect();
        let mut last = Vec::new();
        for worker in workers {
            last.push(worker.await.unwrap()?);
        }
        relay.calm();
        drop(lun);
        session.logout().await.map_err(|error| format!("logout: {error}"))?;
        check_medium(&disk, &last)
    })?;
    let counts = relay.counts();
    Ok([&counts.damaged, &counts.lost, &counts.headers, &counts.cuts]
        .map(|count| count.load(Ordering::SeqCst)))
}

fn check_medium(disk: &CountingDisk, last: &[Bytes]) -> Result<(), String> {
    for (worker, expected) in (0..).zip(last) {
        let mut found = vec![0; expected.len()];
        disk.read_at(&mut found, worker * u64::from(BLOCKS * BLOCK)).unwrap();
        if found != *expected {
            return Err(format!("the medium does not hold what worker {worker} wrote last"));
        }
    }
    match disk.repeated() {
        repeated if repeated.is_empty() => Ok(()),
        repeated => Err(format!("written more than once: {repeated:?}")),
    }
}

#[track_caller]
fn assert_passes(plan: Plan) -> [u64; 4] {
    let plan = rounds(plan);
    run_plan(plan, 0).unwrap_or_else(|error| panic!("{plan:?}: {error}"))
}

#[test]
fn multiple_connections_work_at_every_recovery_level() {
    for level in 0..=2 {
        assert_passes(Plan { level, connections: 4, ..PLAN });
    }
}

#[test]
fn erl1_recovers_damaged_and_lost_pdus() {
    for connections in [1, 3] {
        let faults = Faults { damage: 30, loss: 40, ..NO_FAULTS };
        let [damaged, lost, ..] = assert_passes(Plan { connections, faults, ..PLAN });
        assert!(damaged > 0 && lost > 0, "the relay must both damage and drop PDUs");
    }
}

#[test]
fn erl2_recovers_from_bad_headers_and_disconnects() {
    for connections in [1, 2, 4] {
        let faults = Faults { header: 150, cut: 150, ..NO_FAULTS };
        let [_, _, headers, cuts] = assert_passes(Plan { level: 2, connections, faults, ..PLAN });
        assert!(headers + cuts > 0, "the relay injected no faults");
    }
}

#[test]
fn erl2_recovers_from_combined_faults() {
    let faults = Faults { damage: 60, loss: 80, header: 300, cut: 300 };
    assert_passes(Plan { level: 2, connections: 2, faults, ..PLAN });
}

/// At level 0 a fault may fail a command or the session, with an error. Even then, no acknowledged write is
/// lost, no write lands twice or over a later session's data, and no read returns corrupt data.
#[test]
fn erl0_reports_errors_but_loses_no_data() {
    let plan = rounds(PLAN);
    let seed = seed("level 0");
    let (server, disk) = serve();
    let faults = Faults { damage: 60, cut: 200, header: 200, ..NO_FAULTS };
    let relay = FaultyRelay::to(server.portal(), faults, Without::Nothing, seed);
    let (address, name) = (relay.portal().to_string().parse().unwrap(), TARGET.parse::<IscsiName>().unwrap());
    let failures = AtomicU64::new(0);
    server.runtime.block_on(async {
        let initiator = initiator(Plan { level: 0, ..plan }, seed.is_multiple_of(2));
        let (mut session, mut number, mut round) = (None, 0, 0);
        while round < plan.rounds * 2 {
            number += 1;
            let (tag, data) = content(0, number, seed);
            let tried =
                write_and_read_back(&mut session, async || initiator.login(&address, &name).await, data)
                    .await;
            match tried {
                Ok(()) => {
                    assert_eq!(disk.times(&tag), 1, "a completed write must run exactly once");
                    round += 1;
                }
                Err(error) => {
                    let told =
                        matches!(error, Error::Lost { .. } | Error::Task { .. } | Error::Command { .. });
                    assert!(told || matches!(error, Error::Login { .. }), "{error}");
                    failures.fetch_add(1, Ordering::SeqCst);
                    if !matches!(error, Error::Command { .. } | Error::Task { .. }) {
                        session = None;
                    }
                }
            }
        }
        assert_eq!(disk.repeated(), Vec::<Tag>::new());
    });
    assert!(failures.load(Ordering::SeqCst) > 0, "no injected fault caused a failure");
}

/// Writes `data` and reads it back. Logs in first if there is no session.
async fn write_and_read_back(
    session: &mut Option<Session>,
    login: impl AsyncFn() -> Result<Session, Error>,
    data: Bytes,
) -> Result<(), Error> {
    if session.is_none() {
        let new = login().await?;
        new.lun(Lun(0)).ready().await?;
        *session = Some(new);
    }
    let Some(session) = session else { return Ok(()) };
    let lun = session.lun(Lun(0));
    lun.write(0, data.clone(), BLOCK).await?;
    let read = lun.read(0, BLOCKS, BLOCK).await?;
    assert!(read == data, "the data read differs from the data written");
    Ok(())
}

/// Disabling any one recovery mechanism must make the workload fail.
#[test]
fn negative_control_each_safeguard_is_needed() {
    let lossy = Faults { damage: 12, loss: 12, ..NO_FAULTS };
    let cut = Faults { cut: 60, ..NO_FAULTS };
    let command = Duration::from_secs(2);
    let controls: Vec<_> = [
        (Without::Nothing, 1, lossy),
        (Without::Nothing, 2, cut),
        (Without::Snacks, 1, lossy),
        (Without::StatusAgain, 1, lossy),
        (Without::DataAgain, 1, lossy),
        (Without::RecoveryR2ts, 1, lossy),
        (Without::Retries, 1, lossy),
        (Without::Reassigns, 2, cut),
    ]
    .into_iter()
    .map(|(without, level, faults)| {
        let command = if without == Without::Nothing { PLAN.command } else { command };
        let plan = Plan { level, faults, without, command, rounds: 12, ..PLAN };
        // A run may by chance miss the fault that the safeguard handles, so retry.
        let tries = if without == Without::Nothing { 1 } else { 4 };
        (plan, std::thread::spawn(move || (0..tries).try_for_each(|run| run_plan(plan, run).map(drop))))
    })
    .collect();
    for (plan, run) in controls {
        let ended = run.join().expect("an error, not a panic");
        assert_eq!(ended.is_ok(), plan.without == Without::Nothing, "{plan:?}: {ended:?}");
    }
}
