//! The function `timezone(zone, time)`, which implements `time AT TIME ZONE zone`.
//!
//! DataFusion's operator only changes the zone in which an instant is displayed, which the protocol cannot express.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{Result, not_impl_err, plan_err};
use datafusion::config::ConfigOptions;
use datafusion::logical_expr::{
    ColumnarValue, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};

use super::times::convert;

/// Converts an instant to the local time of a zone, or a local time of that zone to an instant.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct AtTimeZone {
    signature: Signature,
    session_zone: Arc<str>,
}

impl AtTimeZone {
    pub(super) fn new() -> Self {
        Self { signature: Signature::any(2, Volatility::Immutable), session_zone: "UTC".into() }
    }
}

impl ScalarUDFImpl for AtTimeZone {
    fn name(&self) -> &str {
        "timezone"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn with_updated_config(&self, config: &ConfigOptions) -> Option<ScalarUDF> {
        let session_zone = config.execution.time_zone.as_deref()?.into();
        Some(Self { session_zone, ..Self::new() }.into())
    }

    fn return_type(&self, argument_types: &[DataType]) -> Result<DataType> {
        let zone = match argument_types {
            [_, DataType::Timestamp(_, Some(_))] => None,
            [_, DataType::Timestamp(_, None)] => Some(self.session_zone.clone()),
            _ => {
                return plan_err!(
                    "AT TIME ZONE requires a timestamp; cast the value to timestamp or timestamptz"
                );
            }
        };
        Ok(DataType::Timestamp(TimeUnit::Microsecond, zone))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [ColumnarValue::Scalar(zone), time] = call.args.as_slice() else {
            return not_impl_err!("AT TIME ZONE requires a constant zone, such as 'Europe/Paris'");
        };
        let zone = match zone.try_as_str().flatten() {
            Some(name) if name.eq_ignore_ascii_case("utc") => "UTC",
            // PostgreSQL takes these names of zones for abbreviations, which have no daylight saving time.
            Some("WET") => "UTC",
            Some("CET" | "MET") => "+01:00",
            Some("EET") => "+02:00",
            // Offsets are rejected, because PostgreSQL and Arrow give their signs opposite meanings.
            Some(name) if name.starts_with(char::is_alphabetic) => name,
            _ => {
                return not_impl_err!(
                    "time zone '{zone}' is not supported; use a name such as 'Europe/Paris'"
                );
            }
        };

        let zoned_type = DataType::Timestamp(TimeUnit::Microsecond, Some(zone.into()));
        let instants = convert(&time.to_array(call.number_rows)?, &zoned_type)?;
        convert(&instants, call.return_type()).map(ColumnarValue::Array)
    }
}
