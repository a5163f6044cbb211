//! The names that released versions exported, kept so that code written against them still compiles.

#![allow(missing_docs, reason = "each item only forwards to its documented successor")]

use std::ops::RangeInclusive;
use std::sync::Arc;

use stela_proto::tablet as pb;
use stela_types::code::Refusal;
use stela_types::schema::{Column, Table};
use stela_types::wire::Malformed;

use crate::{
    Aggregator, ColumnPredicate, Condition, PartialResult, Query, QueryResult, QueryText,
    RowFilter, TimeBuckets,
};

pub type Answer<'a> = QueryResult<'a>;
pub type Every = TimeBuckets;
pub type Gathering<'a> = Aggregator<'a>;
pub type Parts = PartialResult;
pub type Question = Query;
pub type QuestionText = QueryText;
pub type Test = ColumnPredicate;

#[doc(hidden)]
impl QueryText {
    #[must_use]
    pub fn takes(name: &str) -> bool {
        Self::accepts(name)
    }

    pub fn question(
        &self,
        columns: &[Column],
        extra_condition: Option<Condition>,
    ) -> Result<Query, Refusal> {
        self.to_query(columns, extra_condition)
    }
}

#[doc(hidden)]
impl Query {
    #[must_use]
    pub fn is_about_times(&self) -> bool {
        self.needs_only_times()
    }

    pub fn read(message: &pb::Question, columns: &[Column]) -> Result<Self, Refusal> {
        Self::from_wire(message, columns)
    }

    pub fn write_parts(partials: PartialResult) -> Result<Vec<pb::Bucket>, Malformed> {
        Self::encode_partials(partials)
    }

    pub fn read_parts(
        &self,
        buckets: &[pb::Bucket],
        columns: &[Column],
    ) -> Result<PartialResult, Malformed> {
        self.decode_partials(buckets, columns)
    }
}

#[doc(hidden)]
impl RowFilter {
    pub fn read(message: &pb::RowFilter, table: Arc<Table>) -> Result<Self, Refusal> {
        Self::from_wire(message, table)
    }

    #[must_use]
    pub fn write(&self) -> Box<pb::RowFilter> {
        self.to_wire()
    }
}

#[doc(hidden)]
impl Aggregator<'_> {
    pub fn parts(self) -> Result<PartialResult, Refusal> {
        self.finish()
    }
}

#[doc(hidden)]
impl QueryResult<'_> {
    #[must_use]
    pub fn into_parts(self) -> PartialResult {
        self.into_partial_result()
    }
}

#[doc(hidden)]
impl TimeBuckets {
    #[must_use]
    pub fn around(&self, time: u64) -> RangeInclusive<u64> {
        self.bucket_containing(time)
    }
}
