//! The target's resource limits, each with its rationale.

/// Findings that one image check keeps and prints. Further ones are only counted, to keep the report
/// readable.
pub const MAX_CHECK_FINDINGS: usize = 1000;

/// Images that are initialised or closed in parallel at start-up and shutdown. Each image on a hung disk ties
/// up one of these threads.
pub const SIDE_BY_SIDE_MAX: usize = 64;

/// Maximum number of processes that the error message for a locked image lists as holding the lock.
pub const LOCK_HOLDERS_NAMED_MAX: usize = 4;

/// Maximum size of a state file in bytes. A reservation record with [`REGISTRATIONS_MAX`] maximum-length
/// names fits, so a larger file was not written by Lunkeep.
pub const STATE_FILE_LEN_MAX: u64 = 2 << 20;

/// Maximum length of a backup's manifest in bytes. It is derived from the control API's response limit,
/// because the manifest is built from one response.
#[cfg(feature = "cli")]
pub(crate) const BACKUP_MANIFEST_LEN_MAX: u64 = 2 * CONTROL_ANSWER_LEN_MAX as u64;

/// Files in one chain of differencing disks. A read may traverse all of them; typical chains have a handful.
pub const MAX_CHAIN_DEPTH: usize = 64;

/// Longest configuration file in bytes. Thousands of LUNs fit.
pub const CONFIG_LEN_MAX: u64 = 4 * 1024 * 1024;

/// Maximum size in bytes of a file to import, and maximum total size of its included files. LIO saves about 3
/// KiB for each LUN.
pub(crate) const IMPORT_LEN_MAX: u64 = 32 * 1024 * 1024;

/// Deepest nesting of includes or blocks in a `targets.conf`. tgt uses two levels of blocks.
pub(crate) const IMPORT_DEPTH_MAX: usize = 16;

/// Longest CHAP secret in bytes. Initiators allow 16 to 255, and the hash imposes no limit.
pub const CHAP_SECRET_LEN_MAX: usize = 255;

/// Longest unit serial number in characters. SPC-4 sets no limit; 64 is more than initiators display.
pub const SERIAL_LEN_MAX: usize = 64;

/// Blocks of one VHD disk: the format's maximum of 2040 GiB at 512 KiB, Hyper-V's smallest block size. The
/// table takes 5 bytes of memory per block (20 MiB), plus 8 per allocated block while the image is being
/// opened.
pub const MAX_VHD_BLOCKS: u32 = 2040 * 2048;

/// Bytes moved between two syncs during compaction. Large enough to make the cost of the syncs negligible.
pub const PACK_BATCH_BYTES: u64 = 256 << 20;

/// Maximum number of blocks tracked while compacting a VHDX file. Each takes 24 bytes of memory, plus 12 for
/// tracking gaps. Enough for a 16 TiB file with 1 MiB blocks.
pub const MAX_VHDX_PACKED_BLOCKS: usize = 16 << 20;

/// Free block slots that one VHD disk tracks, at 16 bytes each. Further slots stay unused in the file.
pub const MAX_VHD_FREE_SLOTS: usize = 65_536;

/// Bytes of cache for the sector bitmaps of one VHD disk's partly written blocks. Up to [`MAX_VHD_UNFLUSHED`]
/// dirty bitmaps are kept in addition.
pub const MAX_VHD_BITMAP_MEMORY: usize = 16 << 20;

/// Dirty table entries after which a VHD disk flushes itself, to keep the dirty list small.
pub const MAX_VHD_UNFLUSHED: usize = 65_536;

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

/// Concurrent backend requests per LUN, and thus the most pool threads for its I/O. A fence waits for at most
/// this many writes.
pub const UNIT_OPERATIONS_MAX: usize = 64;

/// How long an administrative command waits for storage that it only reads. Enough for a disk to spin up.
pub(crate) const OTHER_STORAGE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// Once this many I/O threads are busy in the whole process, each LUN is limited to `UNIT_THREADS` threads.
pub const SHARED_THREADS: usize = 256;

/// I/O threads guaranteed to each LUN, unless its backing device already has `GROUP_THREADS_MAX` busy
/// threads.
pub const UNIT_THREADS: usize = 2;

/// Once a backing device has `GROUP_THREADS_SHARED` busy I/O threads, each of its LUNs gets only
/// `UNIT_THREADS`. `GROUP_THREADS_MAX` is the hard limit per device.
pub(crate) const GROUP_THREADS_SHARED: usize = UNIT_OPERATIONS_MAX;
pub(crate) const GROUP_THREADS_MAX: usize = 96;

/// Event loops of one server, with two threads each.
pub(crate) const REACTORS_MAX: usize = 16;

/// Recommended minimum for the operating system's thread limit (`TasksMax`, `ulimit -u`). With this many
/// threads, a server with one backing device never has to wait for a thread.
pub(crate) const TASKS_NEEDED: u64 = 256;

/// Default memory budget for data in flight, over all sessions.
pub const MEMORY_BUDGET_DEFAULT: u64 = 1 << 30;

/// Smallest memory budget. One eighth of the budget is a shared reserve that a session may use only for its
/// first request to a LUN. That reserve must fit one command of [`TRANSFER_LEN_MAX`].
pub const MEMORY_BUDGET_MIN: u64 = 256 << 20;

/// Per-medium limit on concurrent WRITE SAME commands longer than 1 MiB. A fence waits for all writes in
/// flight. The memory budget bounds ordinary writes, but not WRITE SAME, which needs almost no buffer.
pub const LONG_WRITES_MAX: usize = 4;

/// Idle read buffers of up to 1 MiB kept for reuse. Enough for eight sessions with a queue depth of 4.
pub const BUFFERS_KEPT_MAX: usize = 32;

/// Unused; kept for compatibility.
#[doc(hidden)]
pub const PAGE_WINDOWS_MAX: usize = 4096;

/// Unused; kept for compatibility.
#[doc(hidden)]
pub const LANE_WRITE_MAX: usize = 256 << 10;

/// Connections that have not finished logging in; a new one evicts the oldest. All nodes of a large cluster
/// may reconnect at once, but silent peers must not exhaust file descriptors or lock others out.
pub const LOGINS_MAX: usize = 512;

/// Concurrent discovery sessions; a new one evicts the oldest. They normally last milliseconds, and anyone
/// can open one if discovery is unauthenticated.
pub const DISCOVERY_SESSIONS_MAX: usize = 256;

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

/// Minimum for the `session_memory` setting, in bytes. Less could not buffer one large command alongside
/// small commands.
pub const SESSION_MEMORY_MIN: u32 = 16 << 20;

/// Maximum length of a VHDX file in bytes. A log that requires a longer file is refused. A 64 TiB disk with
/// all its tables needs a little over half of this length.
pub const MAX_VHDX_FILE_LEN: u64 = 128 << 40;

/// Longest VHDX log that is replayed. Logs are normally 1 MiB, but the format allows 4 GiB, all of which
/// would have to be read.
pub const MAX_VHDX_LOG_LEN: u64 = 256 << 20;

/// Maximum number of 4 KiB pages (64 MiB) kept when the log of a read-only VHDX is replayed in memory.
pub const MAX_VHDX_OVERLAY_PAGES: usize = 16 << 10;

/// Clean pages of 4 KiB of a VHDX block allocation table that are kept in memory: 16 MiB, the whole table of
/// a disk of 64 TiB with 32 MiB blocks.
pub const MAX_VHDX_BAT_PAGES: usize = 4 << 10;

/// When this many pages of a VHDX block allocation table are dirty, a write flushes the image first. The
/// pages take 4 MiB, and their log copies another 4 MiB.
pub const MAX_VHDX_DIRTY_PAGES: usize = 1 << 10;

/// When this many unmapped VHDX blocks are waiting to be freed, an unmap flushes the image first.
pub const MAX_VHDX_FREED: usize = 4 << 10;

/// Free block slots of a VHDX file that are tracked for reuse (8 MiB). Further slots are released to the
/// host, but not reused until the image is compacted.
pub const MAX_VHDX_FREE_PLACES: usize = 1 << 20;

/// Maximum size in bytes of a VHDX block allocation table that is scanned to find where the last block ends.
/// Enough for a 64 TiB disk with 32 MiB blocks. If the table is larger, allocation starts almost one block
/// past the end of the file, to avoid overlapping an existing block.
pub const MAX_VHDX_BAT_SCAN: u64 = 17 << 20;

/// Largest reported OPTIMAL UNMAP GRANULARITY, in units of 512 bytes (1 MiB). It is only a hint, and ranges
/// smaller than an image block are still released to the host. But two initiators treat it as a minimum:
///
/// * Linux trims nothing smaller, so with the 32 MiB blocks of a VHDX, fstrim would do nothing.
/// * QEMU 7.2 splits zero writes at the 65535 blocks of WRITE SAME(10), rounds down to the granularity, and
///   aborts if the result is zero.
pub const UNMAP_GRANULARITY_REPORTED_MAX: u32 = 2048;

/// Registrations per LUN: 64 nodes with 16 paths each. The whole record is rewritten on every change, and
/// stays within [`STATE_FILE_LEN_MAX`].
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

/// Size in bytes at which a LUN's audit log is rotated, keeping one old file. About 20,000 entries.
pub const AUDIT_FILE_LEN_MAX: u64 = 8 << 20;

/// The highest MaxConnections that can be configured.
pub(crate) const CONNECTIONS_PER_SESSION_MAX: u16 = 64;

/// Maximum number of duplicate initiator ports (the same port at two IP addresses) in the server status. A
/// bound is needed because peers choose their port names.
pub(crate) const DUPLICATE_INITIATORS_MAX: usize = 64;

/// Names of removed targets that the running server remembers, so that logins get "target removed" instead of
/// "not found". At most 256 bytes each.
pub const TARGETS_REMOVED_REMEMBERED_MAX: usize = 1024;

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

/// Concurrent third-party copies per session; further ones get BUSY. Keeps one session from using all of
/// [`COPIES_MAX`].
pub const COPIES_PER_SESSION_MAX: u16 = 16;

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

/// Longest request body at the control socket in bytes. A target with hundreds of LUNs fits.
pub const CONTROL_BODY_LEN_MAX: usize = 256 << 10;

/// Concurrent unauthenticated control connections, counted separately for the Unix socket and for TCP.
pub const CONTROL_STRANGERS_MAX: usize = 32;

/// Concurrent authenticated control connections. A status page uses four, so dozens of pages fit.
pub const CONTROL_USERS_MAX: usize = 256;

/// Longest response that `ctl` accepts, in bytes. The status of tens of thousands of LUNs fits.
pub const CONTROL_ANSWER_LEN_MAX: usize = 64 << 20;

/// Default time in seconds that initiators get to obey a logout request. Enough to finish outstanding
/// commands; initiators that support the request log out at once.
pub const LOGOUT_SECONDS: u16 = 2;

/// Events kept for `ctl events` and the status page, at about 500 bytes each. Enough for a night of frequent
/// reconnects.
pub const EVENTS_KEPT_MAX: usize = 2048;

/// The server remembers which disk each disconnected I_T nexus last saw under each LUN number. These
/// constants limit the number of such nexuses, and the total number of their LUNs.
pub(crate) const KNOWN_NEXUSES_MAX: usize = 4096;
pub(crate) const KNOWN_DISKS_MAX: usize = 1 << 18;

/// Maximum number of LUNs with their own metric series (15 each). Further LUNs appear only in server totals.
pub const METRICS_LUNS_MAX: usize = 4096;

/// Log lines per minute for one kind of error, such as failed connections or failed I/O on one medium.
pub const LOG_LINES_PER_MINUTE_MAX: u32 = 60;

/// Active injected faults. Each command is checked against all of them.
pub const FAULTS_MAX: usize = 64;

/// Maximum number of commands with an injected delay that have not started their I/O. Beyond this limit, the
/// oldest command runs without its delay. Enough for all outstanding commands of 64 nodes.
pub const FAULT_HOLDS_MAX: usize = 4096;

/// Maximum lifetime of an injected fault, and maximum injected delay, in seconds. Removing the fault also
/// ends its delays.
pub const FAULT_SECONDS_MAX: u64 = 24 * 3600;

/// Bytes of PDUs that a session trace buffers until they are fetched.
pub const TRACE_LEN_MAX: usize = 16 << 20;

/// Sessions that are traced at one time, with [`TRACE_LEN_MAX`] of memory each.
pub const TRACES_MAX: usize = 8;

/// Maximum bytes of PDUs in one trace response; a longer PDU is returned alone. Hex encoding doubles the
/// size, which is still far below [`CONTROL_ANSWER_LEN_MAX`].
pub const TRACE_ANSWER_LEN: usize = 4 << 20;

/// Longest long-poll for events, in seconds.
pub const EVENTS_WAIT_MAX: u64 = 60;

/// Maximum bytes unpacked from a compressed image or an OVA, unless the user gives a size. Zeros take no
/// space, so without this limit a small file could keep a decompressor busy for days.
pub(crate) const UNPACKED_LEN_DEFAULT: u64 = 1 << 40;

/// Nested archive and compression layers around one image. `app.ova.gz` with a compressed disk has three.
pub(crate) const CONTAINERS_MAX: usize = 4;

/// Memory for a decompressor's window. `xz -9` needs 64 MiB, and `zstd --ultra -22` or `--long` 128 MiB.
#[cfg(feature = "cli")]
pub(crate) const DECOMPRESSION_WINDOW_MAX: u32 = 512 << 20;

/// Bytes of an OVA's tar headers, of its descriptor and of its manifest, each of which is held in memory.
#[cfg(feature = "cli")]
pub(crate) const OVA_METADATA_LEN_MAX: u64 = 8 << 20;

/// Maximum number of files in an OVA. Limited because the file list is searched once per disk and once per
/// manifest line.
#[cfg(feature = "cli")]
pub(crate) const OVA_FILES_MAX: usize = 256;
