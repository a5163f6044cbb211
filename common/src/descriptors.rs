//! The descriptors of Stela's protobuf files, which each process decodes once.

use std::sync::LazyLock;

use prost_reflect::DescriptorPool;

/// The descriptors are compiled in, so decoding cannot fail at run time. The tests of their users check this.
pub(crate) static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(stela_proto::COMPACT_DESCRIPTOR).unwrap_or_default());
