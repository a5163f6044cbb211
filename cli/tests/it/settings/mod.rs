//! Every `confset` key, table option, ttl kind and locality flag has a test that observes its effect on real processes.
//!
//! Each name in the lists below becomes a test that calls the function of the same name. That function must fail if the
//! servers store the setting and ignore it, so reading the value back is not enough.

mod backups;
mod clock;
pub mod cluster;
mod completeness;
mod expiry;
pub mod http;
mod locality;
mod min_insync;
mod options;
mod switches;

use stela_types::schema::{Options, TtlKind};

/// Declares the test `NAME` for each `MODULE::NAME`, and the constant `NAMES` that lists them.
macro_rules! effect_tests {
    ($($module:ident::$name:ident),+) => {
        pub const NAMES: &[&str] = &[$(stringify!($name)),+];
        $(
            #[test]
            fn $name() {
                super::$module::$name();
            }
        )+
    };
}

/// Declares a test for each field of [`Options`].
macro_rules! option_tests {
    ($($name:ident),+) => {
        effect_tests!($(options::$name),+);
        // If this pattern lacks a field, write its test in `options.rs` and add its name to `mod table_option` below.
        const _: fn(super::Options) = |super::Options { $($name: _),+ }| {};
    };
}

/// Declares a test for each variant of [`TtlKind`].
macro_rules! ttl_tests {
    ($($kind:ident => $name:ident),+) => {
        $(
            #[test]
            fn $name() {
                super::expiry::$name();
            }
        )+
        // If this match lacks a variant, write its test in `expiry.rs` and add it to `mod ttl` below.
        const _: fn(super::TtlKind) = |kind| match kind {
            $(super::TtlKind::$kind => {})+
        };
    };
}

mod confset {
    effect_tests!(
        switches::auto_failover,
        switches::auto_balance,
        switches::leaders_together,
        min_insync::default_min_insync,
        backups::backup_schedule,
        backups::backup_last,
        backups::backup_id,
        backups::backup_made,
        backups::backup_proven
    );
}

mod flag {
    #[test]
    fn zone() {
        super::locality::check_flag("zone", "zone");
    }

    #[test]
    fn host_name() {
        super::locality::check_flag("host_name", "host");
    }
}

mod table_option {
    option_tests!(
        ack,
        sync,
        min_insync,
        read,
        replace,
        min_insync_zones,
        leader_zone,
        split_size_mb,
        min_insync_majority
    );
}

mod table_setting {
    effect_tests!(options::replicas, expiry::ttl_minutes, expiry::ttl_rows);
}

mod ttl {
    ttl_tests!(Absolute => absolute, Latest => latest, AbsAndLat => absandlat, AbsOrLat => absorlat);
}
