//! This crate's limits, each with its reason.

/// Bytes that one READ, WRITE or VERIFY may transfer. All of a command's data is held in the session's
/// buffers. Initiators default to far less (Linux 1.25 MiB, Windows 1 MiB), but `iscsi-test-cu` sends 32 MiB.
pub const TRANSFER_LEN_MAX: u32 = 32 << 20;

/// Bytes that one WRITE SAME may write. A PREEMPT waits for it, so it must finish quickly even on a slow
/// disk.
pub const WRITE_SAME_LEN_MAX: u32 = 64 << 20;

/// Maximum logical blocks per COMPARE AND WRITE: the largest value that the CDB field can hold. The command's
/// data is all buffered in memory.
pub const COMPARE_AND_WRITE_BLOCKS_MAX: u8 = 255;

/// Maximum bytes that one PRE-FETCH loads into the cache. For a longer range it loads the start, and returns
/// GOOD instead of CONDITION MET.
pub const PRE_FETCH_LEN_MAX: u64 = 64 << 20;

/// Maximum number of descriptors for one GET LBA STATUS. Each may need a lookup in the image's metadata.
pub const LBA_STATUS_DESCRIPTORS_MAX: usize = 1024;

/// Longest logical unit identifying information in bytes (SPC-4 §6.43: 64 at least).
pub const IDENTIFYING_LEN_MAX: usize = 64;

/// Longest text identifying information in bytes, including the terminating NUL (SPC-4 §6.43: 256 at most).
pub const IDENTIFYING_TEXT_LEN_MAX: usize = 256;

/// Logical blocks that one UNMAP may free, over all its descriptors. Limited because a PREEMPT waits for the
/// UNMAP to finish.
pub const UNMAP_BLOCKS_MAX: u32 = 1 << 20;

/// Maximum number of descriptors per UNMAP. Limited because each descriptor updates the image's metadata, and
/// a PREEMPT must wait for the whole UNMAP.
pub const UNMAP_DESCRIPTORS_MAX: u32 = 256;

/// Smallest memory budget. One eighth of the budget is a shared reserve that a session may use only for its
/// first request to a LUN. That reserve must fit one command of [`TRANSFER_LEN_MAX`].
pub const MEMORY_BUDGET_MIN: u64 = 256 << 20;

/// Default for `TaskLimits`: tasks per nexus and LUN; further ones get TASK SET FULL.
pub const TASKS_PER_NEXUS_MAX: usize = 256;

/// Default limit in `TaskLimits` on the tasks of one logical unit, over all nexuses. Enough for 64 nodes with
/// 64 tasks each.
pub const TASKS_PER_UNIT_MAX: usize = 4096;

/// Number of tasks that each nexus may queue even when the LUN has reached [`TASKS_PER_UNIT_MAX`], so that a
/// few nodes with stalled writes cannot starve other nodes. The total is still bounded, because the number of
/// sessions is limited.
pub const TASKS_PER_NEXUS_SURE: usize = 8;

/// Nexuses, logged in or not, whose unit attentions a LUN keeps. This bounds memory when an initiator keeps
/// logging in under new names; 64 nodes with 16 paths each fit.
pub const NEXUSES_REMEMBERED_MAX: usize = 1024;

/// Maximum number of rejected requests whose CmdSN a session remembers, so that it can accept a retry with
/// the same CmdSN. Equals the default command window.
pub const REJECTED_KEPT_MAX: usize = 128;

/// Maximum number of aborted R2Ts whose transfer tags a session remembers, so that late Data-Out is dropped
/// rather than rejected. Each aborted task adds at most MaxOutstandingR2T tags, so a tag is evicted long
/// after its data has arrived.
pub const STALE_TRANSFER_TAGS_MAX: usize = 1024;

/// Maximum number of outstanding task management, text and logout requests per session. Each outstanding SCSI
/// command raises this limit by one.
pub const REQUESTS_PER_SESSION_MAX: usize = 32;

/// Maximum number of unacknowledged statuses retained per connection (error recovery level 1 and above). Each
/// status may keep the data of one read in memory. Every initiator PDU carries an acknowledgement, so a
/// conforming initiator stays far below this limit.
pub const STATUSES_RETAINED_MAX: usize = 512;

/// Maximum number of responses queued behind a response fence, or because [`STATUSES_RETAINED_MAX`] statuses
/// are unacknowledged. Exceeding it closes the connection, since each queued response may contain echoed
/// NOP-Out data. Enough for a full command window plus a margin.
pub const ANSWERS_HELD_BACK_MAX: usize = 256;

/// Maximum number of responses to non-SCSI requests queued for an initiator that is not reading. At this
/// limit the target stops reading requests, since each queued response may contain echoed NOP-Out data.
pub const ANSWERS_UNTAKEN_MAX: usize = 16;

/// Protocol errors logged per session, so that a broken or hostile initiator cannot fill the disk.
pub const MISTAKES_LOGGED_MAX: u32 = 50;

/// Write data segments up to this length are copied and coalesced. A longer segment stays in its receive
/// buffer of about 64 KiB, so no segment keeps more than four times its own length allocated.
pub const DATA_OUT_COPIED_MAX: usize = 16 << 10;

/// Maximum number of pending SNACK retransmissions per connection. Limited because a small SNACK can request
/// a lot of data.
pub const REPETITIONS_QUEUED_MAX: usize = 64;

/// Maximum number of unsolicited Data-Out PDUs buffered for a command that has not started. An initiator that
/// sends 8 KiB segments reaches FirstBurstLength long before this limit.
pub const EARLY_DATA_PDUS_MAX: usize = 2048;

/// A command fails after this many recovery R2Ts in a row have brought no data.
pub const RECOVERIES_MAX: u32 = 32;

/// Number of unanswered NOP-In pings after which a connection is dropped. Applies only with error recovery,
/// where a live connection can lose a PDU.
pub const PINGS_MAX: u32 = 3;

/// Concurrent immediate SCSI commands per session. The command window does not limit them (RFC 7143
/// §4.2.2.1).
pub const IMMEDIATE_COMMANDS_MAX: usize = 16;

/// Largest reported OPTIMAL UNMAP GRANULARITY, in units of 512 bytes (1 MiB). It is only a hint, and ranges
/// smaller than an image block are still released to the host. But two initiators treat it as a minimum:
///
/// * Linux trims nothing smaller, so with the 32 MiB blocks of a VHDX, fstrim would do nothing.
/// * QEMU 7.2 splits zero writes at the 65535 blocks of WRITE SAME(10), rounds down to the granularity, and
///   aborts if the result is zero.
pub const UNMAP_GRANULARITY_REPORTED_MAX: u32 = 2048;

/// Registrations per LUN: 64 nodes with 16 paths each. The whole record is rewritten on every change, and
/// stays within `STATE_FILE_LEN_MAX`.
pub const REGISTRATIONS_MAX: usize = 1024;

/// Maximum length of a PERSISTENT RESERVE OUT parameter list in bytes. Enough for 64 TransportIDs with
/// maximum-length names.
pub const RESERVATION_LIST_LEN_MAX: u32 = 16 << 10;

/// Maximum number of queued PERSISTENT RESERVE OUT and RESERVE commands per LUN; further commands get BUSY.
/// They wait only for earlier fencing commands. Enough for 64 nodes with 4 paths each.
pub const RESERVATION_COMMANDS_WAITING_MAX: usize = 256;

/// Number of times that a fencing command, such as PREEMPT, may drain I/O before later reservation commands
/// must queue behind it. Each REGISTER that overtakes the PREEMPT can force another drain, so without a limit
/// the PREEMPT could starve.
pub const FENCE_ROUNDS_OVERTAKEN_MAX: u32 = 8;

/// Maximum number of CSCD descriptors per EXTENDED COPY. A simple copy needs two: source and destination.
pub const COPY_CSCDS_MAX: u16 = 16;

/// Maximum number of segment descriptors per EXTENDED COPY. ESXi sends one, and other initiators a few.
pub const COPY_SEGMENTS_MAX: u16 = 64;

/// Maximum total length of the descriptors of one EXTENDED COPY. It leaves room to exceed [`COPY_CSCDS_MAX`]
/// and [`COPY_SEGMENTS_MAX`], so that an extra descriptor gets a "too many descriptors" error, not a length
/// error.
pub const COPY_DESCRIPTORS_LEN_MAX: u32 = 4096;

/// Buffer size of a third-party copy. Aborts and fences are checked between chunks.
pub const COPY_CHUNK: u32 = 1 << 20;

/// Concurrent third-party copies per server; further ones get BUSY. Each holds [`COPY_CHUNK`] of memory.
pub const COPIES_MAX: u16 = 64;

/// Copy status records per LUN. Beyond this, the oldest finished one is evicted.
pub const COPY_RECORDS_MAX: usize = 1024;

/// ROD tokens per LUN, at about 600 bytes each plus ranges. Beyond this, POPULATE TOKEN fails.
pub const TOKENS_PER_UNIT_MAX: usize = 1024;

/// ROD tokens per nexus and LUN; a new one evicts the oldest. Windows uses a few per copied file.
pub const TOKENS_PER_NEXUS_MAX: usize = 128;

/// Ranges (file fragments) in one token, and in one WRITE USING TOKEN.
pub const TOKEN_RANGES_MAX: u16 = 64;

/// Maximum bytes per ROD token, and per WRITE USING TOKEN. Small enough to copy within initiators' command
/// timeouts.
pub const TOKEN_TRANSFER_LEN_MAX: u64 = 256 << 20;

/// Reported optimal length of a token copy, in bytes. A slow disk can copy this much within the four seconds
/// that Windows allows.
pub const TOKEN_TRANSFER_LEN_OPTIMAL: u64 = 64 << 20;

/// Maximum inactivity timeout of a token, in seconds.
pub const TOKEN_INACTIVITY_MAX: u32 = 600;

/// Default inactivity timeout of a token, in seconds. Windows uses a token immediately.
pub const TOKEN_INACTIVITY_DEFAULT: u32 = 60;

/// Expected erase rate in bytes per second, that of an ordinary disk. Used for the reported nominal timeout.
pub const ERASE_RATE_NOMINAL: u64 = 128 << 20;

/// Lowest plausible erase rate in bytes per second, that of a busy disk. Used for the reported recommended
/// timeout.
pub const ERASE_RATE_SLOWEST: u64 = 8 << 20;

/// Passes of one SANITIZE OVERWRITE: OVERWRITE COUNT has five bits (SBC-3 §5.24.2.2).
pub const ERASE_PASSES_MAX: u64 = 31;
