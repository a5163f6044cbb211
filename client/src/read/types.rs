//! The parameters and results of reads.

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_query::RowFilter;

/// How the time of a row compares with a requested time. Each field of this type documents what
/// [`Default`](TimeMatch::Default) means for it.
pub use pb::TimeMatch;

/// Selects one row of a key. Times are in ms since 1970. The default selects the newest row.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Get {
    /// The requested time. 0 selects the newest row, whatever `kind` is.
    pub ts: u64,
    /// How the time of the row must compare with `ts`. The newest such row is returned. The default is `Eq`.
    pub kind: TimeMatch,
    /// A lower bound ("end time") for the time of the row.
    pub et: u64,
    /// How the time of the row must compare with `et`: `Ge` (the default), `Gt` or `Eq`.
    pub et_kind: TimeMatch,
}

/// Selects the rows of a key that are counted. Times are in ms since 1970. The default selects all rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Filter {
    /// The upper time bound ("start time", since rows are read newest first). 0 means unbounded.
    pub st: u64,
    /// How the time of a row must compare with `st`: `Le` (the default) or `Lt`.
    pub st_kind: TimeMatch,
    /// The lower time bound ("end time"). 0 means unbounded.
    pub et: u64,
    /// How the time of a row must compare with `et`: `Gt` (the default) or `Ge`.
    pub et_kind: TimeMatch,
    /// Whether rows with the same time count as one.
    pub distinct: bool,
}

impl Filter {
    /// Sets `st` to exclude rows newer than `ts`, in ms since 1970.
    #[must_use]
    pub fn newest(self, ts: u64) -> Self {
        Self { st: ts, ..self }
    }

    /// Sets `et` to include only rows newer than `ts`, in ms since 1970.
    #[must_use]
    pub fn oldest(self, ts: u64) -> Self {
        Self { et: ts, ..self }
    }
}

/// Selects the rows of a key that a scan returns, newest first. Times are in ms since 1970. The default selects all
/// rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Range {
    /// The inclusive upper time bound ("start time", since rows are read newest first). 0 means unbounded.
    pub st: u64,
    /// The exclusive lower time bound ("end time"). 0 means unbounded.
    pub et: u64,
    /// The maximum number of rows. 0 means as many as fit in a reply.
    pub limit: u32,
    /// The minimum number of rows. Rows older than `et` are added to reach it.
    pub at_least: u32,
    /// The number of rows with exactly the time `st` that are skipped.
    pub skip: u32,
    /// Whether to return only the most recently inserted row for each time.
    pub distinct: bool,
}

impl Range {
    /// Sets `st` to exclude rows newer than `ts`, in ms since 1970.
    #[must_use]
    pub fn newest(self, ts: u64) -> Self {
        Self { st: ts, ..self }
    }

    /// Sets `et` to include only rows newer than `ts`, in ms since 1970.
    #[must_use]
    pub fn oldest(self, ts: u64) -> Self {
        Self { et: ts, ..self }
    }
}

/// The direction, filter and resume point of a scan.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ScanOptions<'a> {
    /// Limits the rows with exactly the time `st` to the last `left` of them.
    pub(crate) left: Option<u32>,
    /// See [`PageEnd::boundary`].
    pub(crate) boundary: Option<&'a pb::Boundary>,
    /// Whether to return the oldest rows first. If so, `et` is inclusive and `skip` applies to rows with that time.
    pub(crate) oldest_first: bool,
    /// The filter that rows must match.
    pub(crate) filter: Option<&'a RowFilter>,
}

/// The position at which a scan page ends, as far as the tablet reports it.
#[derive(Clone, Debug, Default)]
pub(crate) struct PageEnd {
    /// The number of remaining rows that have the same time as the page's last row.
    pub(crate) left: Option<u32>,
    /// The position by which the tablet resumes between rows with the same time, although some have been removed.
    pub(crate) boundary: Option<pb::Boundary>,
    /// The last row that the filter examined.
    pub(crate) last_examined: Option<pb::Examined>,
}

/// The result of a scan: rows of one key, newest first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Scanned {
    /// The time (ms since 1970) and the stored bytes of each row.
    pub rows: Vec<(u64, Bytes)>,
    /// Whether the scan is complete. It is `false` if the range has more rows than the limit or than fit in a reply.
    pub finished: bool,
    /// The offset up to which the replica had committed the log of the partition.
    pub commit: u64,
}

/// A page of the rows of one index in one partition. Their order is stable unless the partition splits.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Traversed {
    /// The key, the time (ms since 1970) and the stored bytes of each row.
    pub rows: Vec<(Bytes, u64, Bytes)>,
    /// The cursor of the next page, or `None` if this is the last page.
    pub next: Option<Bytes>,
}

/// Selects which rows of an index a traversal returns.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Selection<'a> {
    /// Whether to return only the newest row of each key. Tablets of the first release ignore this.
    pub(crate) newest: bool,
    /// The filter that rows must match, applied after `newest`.
    pub(crate) filter: Option<&'a RowFilter>,
}

/// Selects the replicas that may serve a read. If several may, those in the [client's zone](crate::Client::set_zone)
/// are preferred.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadFrom {
    /// Only the leader. The read sees every write that was acknowledged before it.
    Leader,
    /// Any replica, even one that lags behind the leader.
    Any,
    /// Any replica that has this write, and therefore all earlier writes to the partition (R35). If a split has
    /// separated the token's partition from the one that is read, the leader serves the read.
    After(WriteToken),
}

/// Identifies an acknowledged write in one partition. A read [`After`](crate::ReadFrom::After) it sees the write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteToken {
    /// The id of the partition.
    pub pid: u32,
    /// The offset of the write in the log of the partition.
    pub offset: u64,
    /// The epoch of the leader that acknowledged it.
    pub epoch: u64,
    /// The number of unclean elections in the partition before the write (R16). Together with the offset, it tells a
    /// replica what to wait for (R35).
    pub uncleans: u64,
}
