//! Connects a logical unit to its other gateways: applies their reservation records, and reloads the state
//! that the previous owner stored.

use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use tokio::runtime::Handle;

use super::claims;
use super::notices::Pending;
use super::reservations::{NO_SESSION, resume};
use super::unit::{Ended, InterruptedCommands, Unit};
use crate::device::{AccessState, LogicalUnit, PortGroup, Reset, Resumed};
use crate::store::{Abort, Confirm, Follower, GatewayUnit, Notice};
use crate::tasks;

/// How long [`GatewayUnit::reload`] waits for I/O that was started when this gateway last owned the unit.
const OLD_REQUESTS_TIMEOUT: Duration = Duration::from_secs(2);

/// Connects a logical unit to the other gateways that share it. Only the first call has an effect, since
/// several targets may export the unit.
pub(crate) fn join(unit: &Arc<Unit>) {
    unit.joined.call_once(|| {
        let member = Arc::new(Member { unit: Arc::downgrade(unit), runtime: Handle::current() });
        let config = &unit.config.reservations;
        config.store.join(member.clone());
        config.ownership.attach(member);
    });
}

/// Makes the unit's other gateways execute `abort`. Returns whether that succeeded.
pub(crate) async fn publish_abort(unit: &Unit, abort: Abort) -> bool {
    let store = unit.config.reservations.store.clone();
    if !store.is_shared() {
        return true;
    }
    let published = unit.state_threads.call(move || store.publish_abort(abort)).await;
    if let Some(Err(error)) = &published {
        tracing::error!(lun = %unit.keeper.place, %error, "cannot abort the tasks of other gateways");
    }
    published.is_some_and(|result| result.is_ok())
}

#[derive(Debug)]
struct Member {
    unit: Weak<Unit>,
    runtime: Handle,
}

impl Follower for Member {
    fn follow(&self, Notice { ticket, change }: Notice, confirm: Confirm) {
        let Some(unit) = self.unit.upgrade() else { return };
        let _context = self.runtime.enter();
        let (notices, record) = (&unit.keeper.notices, change.event.record.clone());
        let mut pending = notices.lock();
        let newest = pending.back().map_or(0, |last| last.ticket.0).max(unit.keeper.ticket().0);
        // Skip versions of the reservation record that are already applied or queued. Do not skip a report
        // that the newest version is damaged, although it has the same version number.
        if ticket.0 < newest || ticket.0 == newest && !record.lost {
            if let Some(last) = pending.back_mut() {
                return last.confirms.push(confirm);
            }
            drop(pending);
            return confirm();
        }
        let (task, mut next) = (unit.context.internal_task(), None);
        pending.push_back(Pending { task, ticket, record, confirms: vec![confirm] });
        // Keep `pending` locked, so that the device applies the reservation records in queue order.
        unit.step(task, |device| device.follow(task, change), |step, waits| next = Some((step, waits)));
        drop(pending);
        notices.arrived.notify_all();
        if let Some((step, waits)) = next {
            resume(&unit, Resumed { nexus: NO_SESSION, task, step }, waits);
        }
    }
}

impl GatewayUnit for Member {
    fn set_port_groups(&self, own: u16, groups: Vec<PortGroup>) {
        if let Some(unit) = self.unit.upgrade() {
            unit.lock().set_port_groups(own, groups);
        }
    }

    fn reload(&self) -> Result<(), String> {
        let Some(unit) = self.unit.upgrade() else { return Ok(()) };
        if unit.keeper.access() != AccessState::Active {
            self.end_old_requests(&unit)?;
        }
        let saved = unit.config.parameters.load().map_err(|error| error.to_string())?;
        claims::reload(&unit).map_err(|error| error.to_string())?;
        unit.lock().adopt_parameters(saved);
        self.refresh_size();
        Ok(())
    }

    fn abort(&self, abort: Abort, confirm: Confirm) {
        let Some(unit) = self.unit.upgrade() else { return confirm() };
        let _context = self.runtime.enter();
        let Ended { gone, draining, resumed } = unit.abort(|device| match abort {
            Abort::ClearTaskSet => device.clear_task_set(NO_SESSION),
            Abort::Reset => device.reset(Reset::LogicalUnit, NO_SESSION),
        });
        gone.iter().for_each(|task| unit.drop_task(task));
        resumed.into_iter().for_each(|(unit, resumed, waits)| resume(&unit, resumed, waits));
        let dropped: Vec<_> = draining.into_iter().map(|(task, left)| unit.drop_later(task, left)).collect();
        self.runtime.spawn(tasks::boxed(async move {
            futures_util::future::join_all(dropped).await;
            confirm();
        }));
    }

    fn refresh_size(&self) {
        if let Some(unit) = self.unit.upgrade() {
            let size = unit.backend.geometry().size;
            unit.lock().set_size(size);
        }
    }

    fn initiators(&self) -> Vec<IscsiName> {
        self.unit.upgrade().map(|unit| unit.lock().initiators()).unwrap_or_default()
    }
}

impl Member {
    /// Fails or drains the requests left over from this gateway's previous ownership of the unit, and blocks
    /// until they have ended. A queued write must not run: the initiator may have retried it through another
    /// gateway and then written newer data.
    fn end_old_requests(&self, unit: &Arc<Unit>) -> Result<(), String> {
        let _context = self.runtime.enter();
        let InterruptedCommands { refused, finishing, resumed, answer } = unit
            .interrupt(LogicalUnit::end_previous_ownership)
            .map_err(|_| "an erasure from before the last change of owner is still running")?;
        let answer = {
            let device = unit.lock();
            device.access_refusal().map_or(answer, |sense| device.check_condition(sense))
        };
        refused.iter().for_each(|task| unit.complete(task.nexus, task.task, answer.clone()));
        resumed.into_iter().for_each(|(unit, resumed, waits)| resume(&unit, resumed, waits));
        if finishing.is_empty() {
            return Ok(());
        }
        let (sender, finished) = mpsc::channel();
        self.runtime.spawn(tasks::boxed(async move {
            futures_util::future::join_all(finishing).await;
            // Sending fails only if the wait below has timed out.
            let _ = sender.send(());
        }));
        finished
            .recv_timeout(OLD_REQUESTS_TIMEOUT)
            .map_err(|_| "writes from before the last change of owner are still in flight".into())
    }
}
