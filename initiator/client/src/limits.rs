//! The initiator's limits and timeouts, each with its reason. Protocol limits are in
//! `lunkeep_common::limits`.

use std::time::Duration;

/// Commands per session, in flight or waiting for the command window. Enough to saturate a fast target with
/// small commands. Each uses at most [`TRANSFER_LEN_MAX`] of memory.
pub const TASKS_MAX: usize = 256;

/// Bytes per command. This bounds our memory; targets state their own limit in the Block Limits VPD page.
pub const TRANSFER_LEN_MAX: u32 = 16 * 1024 * 1024;

/// Maximum total size of the read buffers that a session tracks for reuse. Equal to the largest transfer.
pub const REUSED_LEN_MAX: usize = TRANSFER_LEN_MAX as usize;

/// Maximum Text Response PDUs for one text request. The longest SendTargets list needs 128 at the smallest
/// data segment length.
pub const TEXT_ROUNDS_MAX: u32 = 1024;

/// How many times a timeout of the same request may be handled by dropping its connection. The next timeout
/// ends the session: a target that answers pings but not the request, on three connections, has lost the
/// request.
pub const CONNECTIONS_GIVEN_UP_MAX: u32 = 2;

/// Delay before a host's next address is tried in parallel, as RFC 8305 §5 recommends.
pub const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);

/// Initial backoff for replacing a lost connection. The range is short enough to reconnect within a typical
/// Time2Retain of 20 s, and long enough not to flood a starting target.
pub const REJOIN_PAUSE_MIN: Duration = Duration::from_millis(250);
/// Maximum backoff for replacing a lost connection; see [`REJOIN_PAUSE_MIN`].
pub const REJOIN_PAUSE_MAX: Duration = Duration::from_secs(4);

/// Connections per session. More add no throughput, and each uses a socket at the target.
pub const CONNECTIONS_MAX: u16 = 64;

/// Redirections followed per login, which bounds redirect loops.
pub const REDIRECTS_MAX: u32 = 4;

/// Bytes of encoded PDUs queued for the socket. A short queue keeps sequence numbers current and task
/// management prompt.
pub const OUTPUT_LEN_MAX: usize = 1024 * 1024;

/// How long a session polls for the response to its only command before it sleeps. A local target answers from
/// its cache within 15 to 30 microseconds.
pub(crate) const BUSY_POLL_TIME: Duration = Duration::from_micros(50);

/// Commands between two polls while responses take longer than [`BUSY_POLL_TIME`], so that polling wastes 50 ns
/// per command.
pub(crate) const BUSY_POLL_SKIPS_MAX: u32 = 1024;

/// Numbered initiator ports (path slots) per state directory, and so concurrent sessions per initiator name.
/// Each claimed LUN needs a port. Each port in use takes a socket and a lock file, and a process is typically
/// limited to 1024 descriptors.
pub const SLOTS_MAX: u16 = 256;

/// Retries after unit attentions. Each retry clears one, and targets queue only a few.
pub const UNIT_ATTENTIONS_MAX: u32 = 16;

/// LUNs accepted from REPORT LUNS, the full range of single-level addressing.
pub const LUNS_MAX: usize = 16384;

/// Bytes per READ or WRITE in `read`, `write` and the block device, unless the target's limit is lower.
pub const CHUNK_LEN: u32 = 1024 * 1024;

/// SCSI commands that the `read` and `write` subcommands keep in flight.
pub const PIPELINE_DEPTH: usize = 8;

/// Sessions per `bench` run: as many as a large cluster's target has, and below the usual limit of 1024 open
/// files.
pub const BENCH_SESSIONS_MAX: u16 = 1000;

/// Bytes per block device request, which is held in memory. Callers can split longer ones.
pub const REQUEST_LEN_MAX: u64 = 64 * 1024 * 1024;

/// Bytes per WRITE SAME, unless the target's limit is lower. Small enough to finish within the command
/// timeout on a disk that writes every block.
pub const WRITE_SAME_LEN_MAX: u64 = 64 * 1024 * 1024;

/// Descriptors per UNMAP, so that the parameter list fits in 4 KiB.
pub const UNMAP_DESCRIPTORS_MAX: u32 = 255;

/// Commands that a block device keeps in flight. Below [`TASKS_MAX`], which leaves room for probes and claim
/// commands.
pub const COMMANDS_MAX: usize = TASKS_MAX - 16;

/// Requests in flight or queued in a block device. Further callers wait.
pub const REQUESTS_MAX: usize = 1024;

/// Default bytes of unflushed writes that an exclusive claim keeps for replay.
pub const REPLAY_BUFFER: u64 = 64 << 20;

/// Bytes charged for each entry of the replay buffer in addition to its data. This bounds the number of
/// entries.
pub(crate) const REPLAY_ENTRY_LEN: u64 = 128;

/// Bytes of buffered writes that are replayed between two flushes. If the target loses its cache again, only
/// the current batch is repeated.
pub(crate) const REPLAY_BATCH_MAX: u64 = 8 << 20;

/// Maximum number of flushed blocks that an exclusive claim reads back after an outage, to detect that the
/// LUN was restored to an earlier state.
pub(crate) const WITNESSES_MAX: usize = 32;

/// Number of written blocks that are sampled at each flush, to be read back and verified after an outage (see
/// `WITNESSES_MAX`). Samples from earlier flushes are kept too, in case the newest are overwritten.
pub(crate) const WITNESSES_PER_FLUSH: usize = 4;

/// Retries of an aborted or rejected command. Busy statuses are not counted, since they may persist.
pub const TRIES_MAX: u32 = 16;

/// Initial backoff after a busy status.
pub const BUSY_PAUSE_MIN: Duration = Duration::from_millis(2);
/// Maximum backoff after a busy status.
pub const BUSY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Block device events buffered for a slow receiver. Older ones are dropped.
pub const EVENTS_MAX: usize = 256;

/// Concurrent connection attempts while a session is down. A new attempt replaces the oldest.
pub const DIALS_MAX: usize = 16;

/// Initial login timeout after a disconnect. It doubles with each stalled login, up to the configured limit,
/// so that a login interrupted by another outage does not delay the next attempt.
pub const RELOGIN_LIMIT_MIN: Duration = Duration::from_secs(1);

/// How long a new claim waits for one of the LUN's target ports to become active, and how often it polls.
pub(crate) const ACTIVE_PORT_WAIT: Duration = Duration::from_secs(10);
pub(crate) const ACTIVE_PORT_POLL: Duration = Duration::from_millis(200);

/// Consecutive unit attentions after which a command that acquires or maintains a claim is no longer retried.
pub const CLAIM_ATTENTIONS_MAX: u32 = 32;

/// How many session losses one claim attempt tolerates. A command is repeated after each loss. The caller
/// decides how long to wait for an unreachable target.
pub const CLAIM_SESSIONS_MAX: u32 = 16;

/// How many times a claim attempt may start over because other nodes changed the state that it had read.
pub const CLAIM_ROUNDS_MAX: u32 = 8;

/// Maximum number of stale reservation keys that a node removes when it starts sharing a LUN. These are the
/// released (parked) keys of departed nodes. Each removal costs the target a reservation state update, so the
/// rest are left for the next node that joins.
pub const CLAIM_TIDIED_MAX: usize = 64;

/// Maximum number of attempts to get consistent results from READ KEYS and READ RESERVATION. These commands
/// replace READ FULL STATUS when there are too many registrations.
pub const REGISTRATION_LOOKS_MAX: u32 = 16;

/// Bytes per NBD request, as advertised to clients. This is the protocol's recommendation and clients'
/// default.
pub const NBD_TRANSFER_LEN_MAX: u32 = 32 * 1024 * 1024;

/// Requests in flight per NBD client. QEMU uses 16 and the kernel 128.
pub const NBD_REQUESTS_MAX: u32 = 128;

/// Bytes in flight per NBD client, including unread replies: two maximum-size requests.
pub const NBD_BYTES_MAX: u32 = 2 * NBD_TRANSFER_LEN_MAX;

/// The send buffer that is requested for each NBD client.
#[cfg(feature = "nbd")]
pub(crate) const NBD_SEND_BUFFER_LEN: usize = 1024 * 1024;

/// NBD clients per socket. Multi-connection clients use 4 to 16.
pub const NBD_CLIENTS_MAX: usize = 32;

/// Bytes per NBD option: a 4096-byte name and as much again for other fields.
pub const NBD_OPTION_LEN_MAX: u32 = 8192;

/// Options per NBD handshake. Clients need fewer than ten.
pub const NBD_OPTIONS_MAX: u32 = 64;

/// NBD handshake timeout, so that idle connections do not occupy client slots.
pub const NBD_HANDSHAKE_LIMIT: Duration = Duration::from_secs(20);

/// Timeout for refreshing the device size, after which an NBD client gets the cached size.
pub const NBD_REFRESH_LIMIT: Duration = Duration::from_secs(3);

/// Extents per NBD_CMD_BLOCK_STATUS reply. Clients request the rest separately.
pub const NBD_EXTENTS_MAX: usize = 4096;

/// How long a client may take to read its remaining replies when its connection closes.
pub const NBD_REPLY_LIMIT: Duration = Duration::from_secs(5);

/// The lease timeout that every node assumes by default. A claim that cannot state its own timeout in the
/// claim record uses at most this one, and a node that fences such a claim waits at least this long. It is part of
/// the protocol between releases.
pub const STANDARD_LEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Claim events buffered for a slow receiver.
pub const CLAIM_EVENTS_KEPT: usize = 256;

/// Nodes per cluster. A heartbeat lists all of them and must fit in one Ethernet frame.
pub const NODES_MAX: usize = 64;

/// Number of former initiator identities that are remembered for each reinstalled node, so that the cluster
/// still recognises the node's old reservations. Every node includes these identities in the state that it
/// publishes.
pub const FORMER_ORIGINS_MAX: usize = 4;

/// Networks between nodes. Each heartbeat is sent on all of them.
pub const NETWORKS_MAX: u8 = 8;

/// Coordinator (tie-breaker) LUNs per cluster. Five tolerate the loss of two, and more would slow down
/// tie-breaking.
pub const COORDINATORS_MAX: u8 = 5;

/// Minimum heartbeat interval. Below this, scheduling delays on an idle machine look like failures.
pub const HEARTBEAT_MIN: Duration = Duration::from_millis(10);
/// Maximum heartbeat interval. Above this, takeovers would be too slow to be useful.
pub const HEARTBEAT_MAX: Duration = Duration::from_secs(10);

/// Maximum number of missed heartbeats before a node is suspected.
pub const MISSES_MAX: u32 = 100;

/// Maximum size in bytes of the state that a node publishes to its peers. It must fit operators' commands and
/// the states of [`RESOURCES_MAX`] resources in each of [`GROUPS_MAX`] groups.
pub const PEER_STATE_LEN_MAX: usize = 56 * 1024;

/// Size of the node daemon's configuration file, far above what the largest cluster needs.
pub const CONFIG_LEN_MAX: u64 = 1024 * 1024;

/// Size of a secret file. Anything larger is the wrong file or an endless device.
pub const SECRET_FILE_LEN_MAX: usize = 64 * 1024;

/// Minimum length of the cluster secret: 96 random bits in Base64. The secret allows writing to LUNs through
/// the nodes.
pub const CLUSTER_SECRET_LEN_MIN: usize = 16;

/// Groups per cluster. A node's state for all of them must fit in [`PEER_STATE_LEN_MAX`].
pub const GROUPS_MAX: usize = 64;

/// LUNs per group. Each needs a session on every node that may run the group.
pub const LUNS_OF_GROUP_MAX: usize = 16;

/// Resources per group.
pub const RESOURCES_MAX: usize = 64;

/// Minimum of the `self_fence` setting, the time without a lease renewal after which resources are killed. A
/// shorter time would be too close to the stalls of a heavily loaded machine.
pub const SELF_FENCE_MIN: Duration = Duration::from_millis(500);

/// Minimum lease of a group. A shorter one would expire between two renewals on a busy node.
pub const GROUP_LEASE_MIN: Duration = TICK.saturating_mul(3);

/// How long other nodes allow for a node's killed processes to exit, before assuming that they are gone.
pub const FENCE_SLACK: Duration = Duration::from_millis(500);

/// Delay between attempts to claim a group's LUNs.
pub const CLAIM_PAUSE: Duration = Duration::from_millis(200);

/// Delay between attempts to claim a LUN that is held from outside the cluster.
pub const STRANGER_PAUSE: Duration = Duration::from_secs(5);

/// Initial backoff for restarting a failed resource. The first restart is immediate.
pub const RESTART_PAUSE_MIN: Duration = Duration::from_secs(1);
/// Maximum backoff for restarting a failed resource.
pub const RESTART_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Maximum delay before a node retries a resource group that has failed there, unless `retry_after` is
/// longer.
pub const RETRY_AFTER_MAX: Duration = Duration::from_hours(1);

/// Bytes per line of resource output. Longer lines are split.
pub const OUTPUT_LINE_MAX: usize = 4096;

/// Maximum number of output lines, and of replies, that a group's watchdog process queues for the node
/// daemon. Further lines are dropped, and a daemon that reads no replies is considered dead.
pub const GUARD_LINES_MAX: usize = 1024;

/// Minimum `monitor` timeout of an OCF agent or systemd unit, the value that most agents' metadata suggests.
pub const AGENT_TIMEOUT_MIN: Duration = Duration::from_secs(20);

/// Upper bound for timeouts taken from an OCF agent's metadata, equal to the longest configurable timeout.
pub const ADVERTISED_TIMEOUT_MAX: Duration = Duration::from_hours(24);

/// After a `monitor` command fails, how long the daemon waits to learn whether the group's I/O was paused.
/// Well above the 3 s in which a session detects an unresponsive target.
pub const PAUSE_DETECTION_MAX: Duration = Duration::from_secs(10);

/// How long a group's watchdog process has to begin exiting before the daemon kills it. Less than
/// [`FENCE_SLACK`].
pub const GUARD_GRACE: Duration = Duration::from_millis(300);

/// How long `stop` commands wait for killed processes to exit. A process that is blocked in the kernel must
/// not prevent a `stop` from removing an IP address from the node.
pub const KILL_WAIT: Duration = Duration::from_millis(200);

/// Keepalive interval for a watchdog device, whose shortest timeout is one second.
pub const WATCHDOG_INTERVAL: Duration = Duration::from_millis(250);

/// Polling interval for the readiness of a started resource.
pub const READY_PAUSE: Duration = Duration::from_millis(200);

/// Events that a node keeps in memory, which is also how far a watcher may lag.
pub const JOURNAL_KEPT: usize = 1024;

/// Size of the event log. One rotated file of the same size is kept.
pub const JOURNAL_LEN_MAX: u64 = 8 * 1024 * 1024;

/// Concurrent clients of the control socket, including watchers.
pub const CONTROL_CLIENTS_MAX: usize = 64;

/// Maximum path length of the directory for NBD sockets. A socket path has at most 107 bytes (unix(7)), of
/// which 14 are reserved for the part after the directory.
pub const SOCKETS_PATH_MAX: usize = 93;

/// Bytes per request on the control socket.
pub const CONTROL_LINE_MAX: u64 = 4096;

/// Delay between attempts to open a group's LUN.
pub const OPEN_PAUSE: Duration = Duration::from_millis(500);

/// Timeout for claiming one LUN. This includes the fence, for which the target waits on its storage.
pub const CLAIM_LIMIT: Duration = Duration::from_secs(30);

/// Timeout for flushing a LUN and releasing (parking) its claim. After a timeout the LUN stays reserved, and
/// the next owner must wait for this node to confirm that the reservation is unused.
pub const PARK_LIMIT: Duration = Duration::from_secs(10);

/// Timeout for a proxy node to accept a connection, identify itself or answer a read. It exceeds any stall
/// that is expected of healthy storage.
pub const HELP_SILENCE: Duration = Duration::from_secs(5);

/// Polling interval for the proxy node's health and for the return of the direct path.
pub const HELP_PAUSE: Duration = Duration::from_millis(500);

/// Consecutive successful probes of the direct path before a node returns to it.
pub const PATH_LOOKS: u32 = 2;

/// Maximum number of attempts to take over another node's claim for redirected I/O. The holder may be
/// releasing the claim concurrently.
pub const CONTINUE_TRIES: u32 = 3;

/// Concurrent connections that a proxy node accepts from LUN owners that redirect I/O through it.
pub const HELPED_MAX: usize = 64;

/// Maximum length in bytes of the request to a proxy node, which precedes the NBD handshake.
pub const PLEA_LEN_MAX: u16 = 4096;

/// Bytes of data per authenticated frame between nodes.
pub const RELAY_FRAME_LEN: usize = 256 * 1024;

/// How long a node that has lost its path to the target searches for a proxy node to forward its I/O. After
/// this time, the resource group moves to another node.
pub const REDIRECT_LIMIT: Duration = Duration::from_secs(15);

/// How long to wait at startup for a LUN's remaining portals, after the first portal has responded.
pub const PATH_GRACE: Duration = Duration::from_secs(1);

/// Interval of a node's timer checks and lease renewals.
pub const TICK: Duration = Duration::from_millis(100);

/// Lines of output that a group's programs may log per [`OUTPUT_WINDOW`], about as many as a person can read.
pub const OUTPUT_LINES_MAX: u32 = 200;

/// The window of [`OUTPUT_LINES_MAX`].
pub const OUTPUT_WINDOW: Duration = Duration::from_secs(60);

/// Lease duration of a watchdog process whose resource group is not running on this node. The lease is
/// renewed when half of it has elapsed.
pub const GUARD_REST: Duration = Duration::from_secs(60);

/// How long to wait after a resource group's watchdog process exits before starting a spare one. Starting it
/// at once would slow down the group's move to another node.
pub const GUARD_PAUSE: Duration = Duration::from_secs(1);

/// How long to wait for a member to publish its state before groups are claimed without that information.
pub const REPORT_WAIT: Duration = Duration::from_secs(3);

/// How long a node that is shutting down waits for other leaving nodes to stop their groups.
pub const LEAVE_WAIT: Duration = Duration::from_secs(300);

/// Timeout for a node daemon to accept a control request.
pub const CONTROL_LIMIT: Duration = Duration::from_secs(5);

/// Bytes per lock name, enough for any file path.
pub const LOCK_NAME_LEN_MAX: usize = 4096;

/// Longest lock name that is stored verbatim. Six lock entries with names of this length fit in the smallest
/// disk block.
pub const LOCK_PLAIN_NAME_LEN_MAX: usize = 64;

/// The default time between SIGTERM and SIGKILL for the COMMAND of `lock`, `claim` and `attach`.
pub const LOCK_COMMAND_LIMIT: Duration = Duration::from_secs(5);

/// Bytes of node state per datagram, so that it fits in an Ethernet frame.
pub const STATE_PART_LEN: usize = 1200;

/// How many round numbers of the membership protocol a node preallocates in its state file, so that a
/// membership change rarely waits for a disk write. A round takes milliseconds, and there are 2^52 numbers.
pub const EPOCHS_AHEAD: u64 = 64;

/// Maximum retries of COMPARE AND WRITE on one coordinator LUN, after miscompares caused by other nodes'
/// writes.
pub const COORDINATOR_ROUNDS_MAX: u32 = 8;

/// Membership events buffered for a slow receiver.
pub const MEMBER_EVENTS_KEPT: usize = 256;

/// Receive buffer size for datagrams between nodes. No valid datagram is longer.
pub const DATAGRAM_LEN_MAX: usize = 2048;

/// Datagrams queued for the membership task. Further ones are dropped, like network loss.
pub const DATAGRAMS_WAITING_MAX: usize = 1024;

/// Minimum interval between warnings about nodes with a different secret. Their heartbeats are frequent, and
/// anyone can send datagrams that trigger the warning.
pub const FOREIGN_NOTE_PAUSE: Duration = Duration::from_secs(60);

/// Delay between attempts to write the membership state file.
pub const MEMORY_PAUSE: Duration = Duration::from_secs(1);

/// While a command that acquires or maintains a claim is unanswered, TEST UNIT READY is sent at this interval
/// to detect a LUN reset. The interval is above the normal latency of such commands, and far below their
/// timeout.
pub const CLAIM_SILENCE: Duration = Duration::from_millis(300);

/// Retries of a shared claim after losing a race with other starting nodes.
pub const SHARED_CLAIM_TRIES: u32 = 10;
