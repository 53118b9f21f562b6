//! Switches that disable safeguards, for negative controls.

/// The disabled safeguards. The default disables none.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sabotage {
    /// A reservation change does not wait for the I/O that it fences.
    pub(super) no_drain: bool,
    /// LOGICAL UNIT RESET does nothing.
    pub(super) no_reset: bool,
    /// Reservations do not survive a restart of the target.
    pub(super) forgets_reservations: bool,
    /// The target completes a login and runs the new session's commands without draining the node's previous
    /// session.
    pub(super) login_leaves_tasks: bool,
    /// An unacknowledged write is resent while the original may still be in flight.
    pub(super) no_abort_before_resend: bool,
    /// A node resends the writes of its previous claim under a new claim.
    pub(super) keeps_old_writes: bool,
    /// A node gives up the LUN with RELEASE instead of parking it.
    pub(super) leaves_by_release: bool,
    /// A node unregisters its reservation key if it does not know whether its claim attempt succeeded.
    pub(super) unregisters_unknown: bool,
    /// There is no claim record.
    pub(super) no_record: bool,
    /// A node keeps writing after its `Permit` to write is revoked, until it starts a new claim.
    pub(super) ignores_permits: bool,
}
