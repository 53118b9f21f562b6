//! If a write of the reservation record finishes after its command has timed out, the change is rolled back.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lunkeep_target::device::reservation::Record;
use lunkeep_target::server::config::{ReservationConfig, Settings};
use lunkeep_target::store::{LunStateError, LunStateStore, MemoryState, Version};

use super::fence::assert_write_conflicts;
use super::fixture::{FencingServer, Setup};
use super::*;

/// A store whose writes hang while `gate` is locked and cannot be cancelled, like a rename on a dead NFS
/// server.
#[derive(Debug, Default)]
struct Hanging {
    state: MemoryState,
    gate: Mutex<()>,
    /// The number of registrations in each record that was stored.
    history: Mutex<Vec<usize>>,
}

impl LunStateStore for Hanging {
    fn load(&self) -> Result<(Record, Version), LunStateError> {
        self.state.load()
    }

    fn compare_and_swap(&self, expected: Version, record: &Record) -> Result<Version, LunStateError> {
        drop(self.gate.lock());
        self.history.lock().unwrap().push(record.registrations.len());
        self.state.compare_and_swap(expected, record)
    }
}

#[test]
fn pr_clear_is_rolled_back_if_persisted_after_it_timed_out() {
    let store = Arc::new(Hanging::default());
    let reservations = Some(ReservationConfig { store: store.clone(), ..ReservationConfig::in_memory() });
    let settings = Settings { drain_timeout: Duration::from_secs(2), ..Settings::default() };
    let server = FencingServer::of(Setup { settings, reservations, ..Setup::default() });
    server.disks[0].open();
    let (mut one, mut two) = server.registered();
    let mut stranger = server.login(3);
    assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
    store.history.lock().unwrap().clear();

    let hang = store.gate.lock().unwrap();
    assert_eq!(persistent_out(&mut two, 0, 3, 0, 2, 0).sense_code(), Some((4, 0x44, 0)));
    assert_eq!(persistent_out(&mut stranger, 0, 6, 0, 0, 3).sense_code(), Some((4, 0x44, 0)));
    assert_write_conflicts(&mut stranger);
    drop(hang);

    let registered = (0..3000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        persistent_out(&mut stranger, 0, 6, 0, 0, 3).status == GOOD
    });
    assert!(registered);
    assert_eq!(
        *store.history.lock().unwrap(),
        [0, 2, 3],
        "expected the late CLEAR, its rollback, and the REGISTER"
    );
    assert!(store.load().unwrap().0.reservation.is_some());
    assert_write_conflicts(&mut stranger);
}
