//! Samples with one metric for each partition, whose value counts upwards.

use std::collections::BTreeMap;
use std::sync::Arc;

use stela_common::clock::wall_ms;
use stela_types::route::partition_of;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::{Sample, request_interval};

/// Produces samples until the receiver is dropped.
pub(crate) fn sample(partitions: u32) -> watch::Receiver<Arc<Sample>> {
    let metrics = metric_per_partition(partitions);
    let sample_at = move |time_ms: u64, count: u32| {
        let values = metrics.iter().map(|metric| (metric.clone(), f64::from(count))).collect();
        Arc::new(Sample { time_ms, values })
    };

    let mut time_ms = wall_ms();
    let (sender, receiver) = watch::channel(sample_at(time_ms, 0));
    tokio::spawn(async move {
        let mut ticks = tokio::time::interval(request_interval(partitions));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for count in 1..u32::MAX {
            ticks.tick().await;
            // The times must increase even if the clock is set back.
            time_ms = wall_ms().max(time_ms + 1);
            if sender.send(sample_at(time_ms, count)).is_err() {
                return;
            }
        }
    });
    receiver
}

fn metric_per_partition(partitions: u32) -> Vec<String> {
    let mut metrics: BTreeMap<u32, String> = BTreeMap::new();
    let mut number = 0_u64;
    while metrics.len() < partitions as usize {
        let metric = format!("key{number}");
        metrics.entry(partition_of(metric.as_bytes(), partitions).0).or_insert(metric);
        number += 1;
    }
    metrics.into_values().collect()
}
