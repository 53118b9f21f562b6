//! Simulated initiators, which send commands through all gateways and check every response, however late.
//!
//! The I/O is linearizable if each response matches the OSD's data at some moment during the command, and
//! each initiator's writes land in order.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::Ordering::SeqCst;

use crate::Safeguard;
use crate::ceph::{Client, HEADER_OSD, OSDS, Record};
use crate::executor::{MS, SECOND, Wakeup};
use crate::gateway::{Access, Image, Server};
use crate::protocol::{self, Activity, GatewayError, Host as _, Member as _, Result};
use crate::world::World;

/// The time after which an initiator tries another path.
const TIMEOUT: u64 = 3 * SECOND;

#[derive(Clone, Copy)]
enum Command {
    Read,
    /// A `value` of zero is an UNMAP.
    Write {
        version: u64,
        value: u64,
        key: u64,
    },
}

/// Runs `command` on a gateway, and returns whether it succeeded in time.
async fn send<F: Future<Output = bool> + 'static>(
    world: &World,
    machine: usize,
    command: impl FnOnce(Rc<Server>) -> F,
) -> bool {
    let is_reached = world.machines[machine].cut_from_initiators.get() <= world.now();
    let Some(server) = world.server(machine).filter(|server| is_reached && server.has_unit()) else {
        return false;
    };
    let answer = Rc::new((Wakeup::default(), Cell::new(false)));
    let (command, own) = (command(server.clone()), answer.clone());
    server.spawn(|server| async move {
        own.1.set(command.await);
        server.world.executor.wake(&own.0);
    });
    world.executor.wait(&answer.0, if world.one_in(2) { TIMEOUT } else { TIMEOUT / 10 }).await;
    answer.1.get()
}

/// Runs an initiator that writes only `own_block` and reads every block.
pub(crate) async fn use_disk(world: Rc<World>, own_block: usize, machines: usize) {
    // Sometimes issue I/O only rarely, so that some OSDs keep an old OSD map after a takeover. The new
    // owner's requests would otherwise update them.
    let (mut path, interval) = (0, [300 * MS, 600 * MS, 4 * SECOND][world.index(3)]);
    for version in 1..=u64::MAX {
        world.executor.sleep(world.below(interval)).await;
        let (block, command) = if world.one_in(2) {
            (if world.one_in(4) { world.index(OSDS) } else { own_block }, Command::Read)
        } else {
            let (value, key) =
                (if world.one_in(3) { 0 } else { version }, world.ceph.state.borrow().sequence);
            // Sometimes use the previous reservation key, to simulate a fenced node that keeps writing.
            (own_block, Command::Write { version, value, key: key.saturating_sub(world.one_in(4).into()) })
        };
        let machine = if world.one_in(3) { world.index(machines) } else { path };
        let (sent, first) = (world.now(), world.ceph.osds[block].history.borrow().len() - 1);
        let checked = |server: Rc<Server>| async move {
            let (Some(value), world) = (execute(&server, block, command).await, &server.world) else {
                return false;
            };
            if !world.ceph.osds[block].history.borrow()[first..].contains(&value) {
                world.violation(&format!("linearizable: block {block} did not hold {value} since {sent}"));
            }
            world.count("reads and writes");
            if matches!(command, Command::Write { .. }) {
                world.served_at[0].set(sent);
            }
            true
        };
        if send(&world, machine, checked).await {
            path = machine;
        } else if machine == path {
            path = (path + 1) % machines;
        }
    }
}

/// Executes `command` on a gateway. If it completes with GOOD, returns the block value that it read or wrote.
async fn execute(server: &Rc<Server>, block: usize, command: Command) -> Option<u64> {
    let image = server.image.borrow().clone().filter(|_| server.is_active())?;
    let (link, unit) = (&image.link, &server.unit);
    if server.machine().lacks_data_pool.get() > server.world.now() {
        link.was_denied.set(true);
        return None;
    }
    if let Command::Write { version, key, .. } = command {
        let is_in_order = unit.received[block].get() < version && link.writes[block].get().is_none();
        if !is_in_order || unit.is_changing.get() || key < unit.record.get() {
            return None;
        }
        unit.received[block].set(version);
        link.writes[block].set(Some(key));
    }
    image.requests.set(image.requests.get() + 1);
    let result = access(&image, block, command).await;
    image.requests.set(image.requests.get() - 1);
    if matches!(command, Command::Write { .. }) {
        link.writes[block].set(None);
    }
    result.inspect_err(|_| server.lose(link)).ok().filter(|_| !link.lost.get())
}

/// Simulates librbd I/O. A result that librbd takes from its object map is confirmed by a probe request to an
/// OSD.
async fn access(image: &Image, block: usize, command: Command) -> Result<u64> {
    let (link, exists) = (&image.link, &image.exists[block]);
    let (world, osd) = (&link.world, &link.world.ceph.osds[block]);
    match command {
        Command::Read | Command::Write { value: 0, .. } if !exists.get() => {
            if world.has(Safeguard::Probe) {
                link.request(HEADER_OSD, || ()).await?;
            }
            Ok(0)
        }
        Command::Read => link.request(block, || osd.content()).await,
        Command::Write { version, value, key } => {
            let write = || {
                if key < world.fenced_below.get() {
                    world.violation(&format!("fence: a write with key {key} has landed"));
                } else if osd.version.replace(version) > version {
                    world.violation(&format!("linearizable: write {version} has overwritten a later one"));
                }
                osd.history.borrow_mut().push(value);
            };
            exists.set(true);
            link.write(block, write).await?;
            exists.set(value != 0);
            Ok(value)
        }
    }
}

/// Reads the reservations through any gateway.
pub(crate) async fn read_reservations(world: Rc<World>, machines: usize) {
    loop {
        world.executor.sleep(world.below(600 * MS)).await;
        let completed = world.fenced_below.get();
        let read = |server: Rc<Server>| async move {
            let Some(link) = available(&server) else { return false };
            let (world, record) = (&server.world, server.unit.record.get());
            // Like the real logical unit, drain the fenced writes before reporting the new reservation state.
            server.drain(record).await;
            // Treat a reservation change as complete once the other gateways are known to enforce it. From
            // then on the real gateway shows the change in its status output, without first confirming its
            // own membership.
            if world.has(Safeguard::Confirmation) && !link.is_lost() {
                world
                    .fenced_below
                    .set(world.fenced_below.get().max(record.min(link.enforced().load(SeqCst))));
            }
            let is_good = !world.has(Safeguard::Confirmation)
                || match protocol::confirm_membership(&*link).await {
                    Ok(Some(pending)) if world.has(Safeguard::Enforcement) => {
                        protocol::wait_for_record(&*link, pending).await.is_ok()
                    }
                    confirmed => confirmed.is_ok(),
                };
            // Count the fence as completed, because an initiator that has read the new reservations assumes
            // that they are enforced.
            if is_good && world.has(Safeguard::Confirmation) {
                world.fenced_below.set(world.fenced_below.get().max(record));
            }
            if is_good && record < completed {
                world.violation(&format!(
                    "reservations: record {record} is reported after change {completed}"
                ));
            }
            is_good
        };
        send(&world, world.index(machines), read).await;
    }
}

/// Repeatedly fences all writers, through a randomly chosen gateway.
pub(crate) async fn fence_writers(world: Rc<World>, machines: usize) {
    let interval = [SECOND, 4 * SECOND, 12 * SECOND][world.index(3)];
    loop {
        world.executor.sleep(world.below(interval)).await;
        let sent = world.now();
        let change = |server: Rc<Server>| async move {
            let Some(link) = available(&server).filter(|_| !server.unit.is_changing.get()) else {
                return false;
            };
            let Ok(sequence) = fence(&server, &link).await else { return false };
            let world = &server.world;
            world.fenced_below.set(world.fenced_below.get().max(sequence));
            world.served_at[1].set(sent);
            world.count("fences");
            true
        };
        // Try each gateway in turn, without a pause after a failure.
        let first = world.index(machines);
        for machine in (first..first + machines).map(|machine| machine % machines) {
            if send(&world, machine, change).await {
                break;
            }
        }
    }
}

fn available(server: &Rc<Server>) -> Option<Rc<Client>> {
    server.current().filter(|_| server.unit.access.get() != Access::Unavailable)
}

async fn fence(server: &Rc<Server>, link: &Client) -> Result<u64> {
    let (unit, expected) = (&server.unit, server.unit.record.get());
    let sequence = expected + 1;
    unit.is_changing.set(true);
    server.drain(sequence).await;
    let stored = protocol::update(link, |state| {
        let is_current = state.sequence == expected;
        state.lun = Record { sequence, by: link.id() };
        if is_current { Ok(()) } else { Err(GatewayError::Contended) }
    });
    let stored = stored.await;
    unit.is_changing.set(false);
    stored?;
    unit.record.set(unit.record.get().max(sequence));
    if server.world.has(Safeguard::Acknowledgements) {
        protocol::wait_for_record(link, sequence).await.inspect_err(|_| {
            server.local.following().diverge(expected);
            server.wake(Activity::Coordinator);
        })?;
    }
    Ok(sequence)
}
