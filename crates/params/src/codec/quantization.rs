//! Gradient and update quantization (`--compression`).
//!
//! Rounding an update to 16 bits introduces an error. With *error feedback*, the lane keeps that residual and
//! adds it to its next update of the same element ([`crate::codec::update::ErrorFeedback`]). At any time, the
//! sum of the sent values plus the residual equals the sum of the updates.
//!
//! ```text
//! f32   1 sign  8 exponent  23 fraction      unchanged
//! bf16  1 sign  8 exponent   7 fraction      the range of f32, 2 to 3 digits
//! f16   1 sign  5 exponent  10 fraction      up to 65504, 3 to 4 digits; steps of 6e-8 near zero
//! ```
//! Values are rounded to nearest, with ties to even. A value that is too large is clamped and the excess
//! stays in the residual. A value below half the smallest step is sent as zero and stays there entirely.
//! Infinities and NaN are sent unchanged and leave no residual, so that divergence is still detected.

use crate::table::{TableSpec, Type};
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::{Display, Formatter};
use std::str::FromStr;

/// The wire format of a table's updates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// No quantization.
    #[default]
    F32,
    /// The upper half of an f32.
    Bf16,
    /// IEEE 754 binary16.
    F16,
    /// One byte per value. Each group of 256 consecutive values has its own scale, which is its largest
    /// magnitude divided by 127. Only for replica strategies.
    Int8,
    /// Only the 1% of the values with the largest magnitudes are sent; the others stay in the residual. Only
    /// for replica strategies.
    Top,
}

impl Format {
    /// Returns the format's name.
    pub fn name(self) -> &'static str {
        match self {
            Format::F32 => "f32",
            Format::Bf16 => "bf16",
            Format::F16 => "f16",
            Format::Int8 => "int8",
            Format::Top => "top",
        }
    }

    fn parse(name: &str) -> Option<Format> {
        let all = [Format::F32, Format::Bf16, Format::F16, Format::Int8, Format::Top];
        all.into_iter().find(|format| format.name() == name)
    }

    /// Returns `value` after quantization, which is never −0.
    ///
    /// # Examples
    /// ```
    /// use dunlin_params::codec::quantization::Format;
    /// assert_eq!(Format::Bf16.round(1.003), 1.0);
    /// assert_eq!(Format::F16.round(1e6), 65504.0, "the excess stays in the residual");
    /// ```
    pub fn round(self, value: f32) -> f32 {
        match self {
            // `Int8` and `Top` apply to whole arrays, not to single values.
            Format::F32 | Format::Int8 | Format::Top => value,
            Format::Bf16 => Bf16::round(value),
            Format::F16 => F16::round(value),
        }
    }
}

/// A 16-bit floating-point format.
pub(crate) trait HalfFloat {
    /// The largest finite value.
    const MAX: f32;
    /// Returns the nearest encoding of a value that is in range, infinite or NaN.
    fn nearest(value: f32) -> u16;
    /// Decodes `bits`.
    fn widen(bits: u16) -> f32;

    /// Encodes any value, clamping finite values to the range.
    #[inline(always)]
    fn narrow(value: f32) -> u16 {
        let clamped = value.clamp(-Self::MAX, Self::MAX);
        Self::nearest(if value.is_finite() { clamped } else { value })
    }

    /// Implements [`Format::round`].
    #[inline(always)]
    fn round(value: f32) -> f32 {
        Self::widen(Self::narrow(value)) + 0.0
    }

    /// Adds each residual to its update, quantizes the sum and stores the new residual.
    #[inline(always)]
    fn quantize_with_feedback(updates: &mut [f32], residuals: &mut [f32]) {
        for (update, residual) in updates.iter_mut().zip(residuals) {
            let corrected = *update + *residual;
            *update = Self::round(corrected);
            let residual_after = corrected - *update;
            *residual = if residual_after.is_finite() { residual_after } else { 0.0 };
        }
    }
}

/// bfloat16.
pub(crate) struct Bf16;

impl HalfFloat for Bf16 {
    const MAX: f32 = f32::from_bits(0x7f7f_0000);

    #[inline(always)]
    fn nearest(value: f32) -> u16 {
        let bits = value.to_bits();
        let rounded = bits.wrapping_add(0x7fff + (bits >> 16 & 1)) >> 16;
        if value.is_nan() { 0x7fc0 } else { rounded as u16 }
    }

    #[inline(always)]
    fn widen(bits: u16) -> f32 {
        f32::from_bits(u32::from(bits) << 16)
    }
}

/// binary16.
pub(crate) struct F16;

impl HalfFloat for F16 {
    const MAX: f32 = 65504.0;

    #[inline(always)]
    fn nearest(value: f32) -> u16 {
        let (sign, magnitude) = (value.to_bits() >> 16 & 0x8000, value.to_bits() & 0x7fff_ffff);
        let normal = magnitude.wrapping_add(0xfff + (magnitude >> 13 & 1)).wrapping_sub(112 << 23) >> 13;
        // Below 2^-14 the step is 2^-24, the same as for an f32 just above 0.5, so adding 0.5 rounds
        // correctly.
        let subnormal = (f32::from_bits(magnitude) + 0.5).to_bits().wrapping_sub(0.5f32.to_bits());
        let finite = if magnitude < 113 << 23 { subnormal } else { normal };
        let rounded = if magnitude < 0x7f80_0000 { finite } else { 0x7c00 } | sign;
        if value.is_nan() { 0x7e00 } else { rounded as u16 }
    }

    #[inline(always)]
    fn widen(bits: u16) -> f32 {
        let (sign, magnitude) = (u32::from(bits & 0x8000) << 16, u32::from(bits & 0x7fff) << 13);
        let scaled = f32::from_bits(magnitude) * f32::from_bits((127 + 112) << 23); // Exact, even below 2^-14.
        let magnitude = if magnitude >= 0x7c00 << 13 { magnitude | 0x7f80_0000 } else { scaled.to_bits() };
        f32::from_bits(magnitude | sign)
    }
}

/// A quantization setting, such as `bf16`, or `bf16,totals=f32` with per-table overrides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[doc(alias = "compression")]
pub struct Transfer {
    /// The format of tables without an override.
    pub format: Format,
    /// Overrides by table name.
    pub tables: BTreeMap<String, Format>,
}

impl Transfer {
    /// Returns whether the parameter server supports all of these formats.
    pub fn is_supported_by_servers(&self) -> bool {
        let is_supported = |format: &Format| !matches!(format, Format::Int8 | Format::Top);
        is_supported(&self.format) && self.tables.values().all(is_supported)
    }

    /// Returns whether nothing is quantized.
    pub fn is_exact(&self) -> bool {
        self.format == Format::F32 && self.tables.values().all(|format| *format == Format::F32)
    }

    /// Returns the format of `table`. Integers and `f64` are never quantized: counts must be exact, and a
    /// model uses `f64` where 32 bits are too few.
    pub fn format_of(&self, table: &TableSpec) -> Format {
        match table.element {
            Type::F32 => self.tables.get(&table.name).copied().unwrap_or(self.format),
            Type::F64 | Type::I32 => Format::F32,
        }
    }

    /// Checks the setting against the tables of `model`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if it names a table that does not exist or cannot be quantized, or if it
    /// would quantize no table.
    pub fn check(&self, model: &str, tables: &[TableSpec]) -> Result<()> {
        let invalid = |description: String| Err(Error::Usage(format!("--compression {self}: {description}")));
        let names: Vec<String> = tables.iter().map(|table| table.name.clone()).collect();
        for (name, format) in &self.tables {
            let Some(table) = tables.iter().find(|table| table.name == *name) else {
                let suggestion = dunlin_text::humanize::did_you_mean(name, &names);
                return invalid(format!(
                    "{model} has no table {name}{suggestion} (it has {})",
                    names.join(", ")
                ));
            };
            if self.format_of(table) != *format {
                return invalid(format!("table {name} of {model} {}", unquantized_reason(table.element)));
            }
        }
        let shared_tables = || tables.iter().filter(|table| table.axis != crate::table::Axis::Example);
        if !self.is_exact() && shared_tables().all(|table| self.format_of(table) == Format::F32) {
            let reason =
                shared_tables().next().map_or("is not shared", |table| unquantized_reason(table.element));
            return invalid(format!(
                "nothing to quantize: {model} has no shared f32 table to which this applies; each \
                 {reason}"
            ));
        }
        Ok(())
    }
}

/// Returns the reason why a table with this element type is not quantized.
fn unquantized_reason(element: Type) -> &'static str {
    match element {
        Type::I32 => "holds counts, which are sent exactly (in one or two bytes where they fit)",
        Type::F64 => "holds f64 values, which are sent exactly because 32 bits are too few",
        Type::F32 => "holds f32",
    }
}

impl Display for Transfer {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.format.name())?;
        self.tables.iter().try_for_each(|(table, format)| write!(f, ",{table}={}", format.name()))
    }
}

impl FromStr for Transfer {
    type Err = Error;

    /// Parses `FORMAT` or `FORMAT,TABLE=FORMAT,...`.
    fn from_str(text: &str) -> Result<Transfer> {
        let format = |name: &str| {
            Format::parse(name).ok_or_else(|| {
                Error::Usage(format!(
                    "--compression {text}: unknown format \"{name}\"; expected f32, bf16 or f16, with \
                     optional tables as in bf16,totals=f32; neural networks also support int8 and top"
                ))
            })
        };
        let mut transfer = Transfer::default();
        for (index, part) in text.split(',').enumerate() {
            match part.split_once('=') {
                Some((table, name)) => drop(transfer.tables.insert(table.into(), format(name)?)),
                None if index == 0 => transfer.format = format(part)?,
                None => {
                    return Err(Error::Usage(format!(
                        "--compression {text}: \"{part}\" after another format"
                    )));
                }
            }
        }
        Ok(transfer)
    }
}

impl TryFrom<String> for Transfer {
    type Error = Error;
    fn try_from(text: String) -> Result<Transfer> {
        text.parse()
    }
}

impl From<Transfer> for String {
    fn from(transfer: Transfer) -> String {
        transfer.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::stream;

    /// Returns all finite values of a format in ascending order.
    fn finite_values<S: HalfFloat>() -> Vec<f32> {
        let mut finite_values: Vec<f32> =
            (0..=u16::MAX).map(S::widen).filter(|value| value.is_finite()).collect();
        finite_values.sort_by(f32::total_cmp);
        finite_values
    }

    fn check_rounding<S: HalfFloat>() {
        for bits in 0..=u16::MAX {
            let value = S::widen(bits);
            let round_tripped = S::narrow(value);
            assert!(
                round_tripped == bits || value.is_nan() && S::widen(round_tripped).is_nan(),
                "{bits:#x}: {value}, {round_tripped:#x}"
            );
        }
        let finite_values = finite_values::<S>();
        let mut rng = stream(7, "transfer-test", &[]);
        for _ in 0..100_000 {
            let value = f32::from_bits(rng.next() as u32);
            if !value.is_finite() || value.abs() > S::MAX {
                continue;
            }
            let above = finite_values.partition_point(|number| *number < value).min(finite_values.len() - 1);
            let [low, high] = [finite_values[above.saturating_sub(1)], finite_values[above]].map(f64::from);
            let (value, rounded) = (f64::from(value), f64::from(S::round(value)));
            let min_distance = (value - low).abs().min((high - value).abs());
            assert_eq!(
                (value - rounded).abs(),
                min_distance,
                "{value} to {rounded}, between {low} and {high}"
            );
        }
    }

    #[test]
    fn numbers_are_rounded_to_the_nearest() {
        check_rounding::<Bf16>();
        check_rounding::<F16>();
        // Ties round to even. 2^-25 is a tie between 0 and 2^-24.
        assert_eq!(Format::Bf16.round(1.0 + 1.0 / 256.0), 1.0);
        assert_eq!(Format::Bf16.round(1.0 + 3.0 / 256.0), 1.0 + 1.0 / 64.0);
        assert_eq!(Format::F16.round(2f32.powi(-25)), 0.0);
        assert_eq!(Format::F16.round(3.0 * 2f32.powi(-25)), 2f32.powi(-23));
        assert!(Format::F16.round(-1e-9).is_sign_positive(), "no −0");
    }

    #[test]
    fn overflow_goes_to_the_residual_and_non_finite_values_pass_through() {
        for (format, largest) in [(Format::F16, F16::MAX), (Format::Bf16, Bf16::MAX)] {
            assert_eq!(format.round(f32::MAX), largest, "{format:?}");
            assert_eq!(format.round(f32::INFINITY), f32::INFINITY);
            assert_eq!(format.round(f32::NEG_INFINITY), f32::NEG_INFINITY);
            assert!(format.round(-f32::NAN).is_nan() && format.round(f32::from_bits(0x7f80_0001)).is_nan());
        }
        let (mut updates, mut residuals) = ([2e5f32, f32::NAN, f32::INFINITY, 1e-9], [0.0f32, 0.5, 0.5, 0.0]);
        F16::quantize_with_feedback(&mut updates, &mut residuals);
        assert_eq!((updates[0], residuals[0]), (65504.0, 2e5 - 65504.0));
        assert!(updates[1].is_nan() && updates[2] == f32::INFINITY && residuals[1..3] == [0.0; 2]);
        assert_eq!(
            (updates[3], residuals[3]),
            (0.0, 1e-9),
            "a value too small to send stays in the residual"
        );
        let mut sent = f64::from(updates[0]);
        for _ in 0..3 {
            updates = [0.0; 4];
            F16::quantize_with_feedback(&mut updates, &mut residuals);
            sent += f64::from(updates[0]);
        }
        assert_eq!(sent + f64::from(residuals[0]), 2e5, "sent values plus the residual equal the update");
        assert!(residuals[0].abs() < 32.0);
    }

    #[test]
    fn settings_round_trip_or_list_the_allowed_values() {
        for text in ["f32", "bf16", "f16", "bf16,totals=f32", "f32,items=f16"] {
            assert_eq!(text.parse::<Transfer>().unwrap().to_string(), text);
        }
        for text in ["", "f8", "bf16,f16", "bf16,items=", "bf16,", "BF16"] {
            let message = text.parse::<Transfer>().unwrap_err().to_string();
            assert!(message.contains("--compression"), "{text}: {message}");
        }
        assert!("f64".parse::<Transfer>().unwrap_err().to_string().contains("expected f32, bf16 or f16"));
    }

    #[test]
    fn errors_name_tables_that_cannot_be_quantized() {
        let tables = [TableSpec::new("items", 4, 2), TableSpec::new("counts", 4, 1).element(Type::I32)];
        let rejection = |text: &str, tables: &[TableSpec]| {
            text.parse::<Transfer>().unwrap().check("a-model", tables).unwrap_err().to_string()
        };
        assert!("bf16".parse::<Transfer>().unwrap().check("a-model", &tables).is_ok());
        assert!(
            rejection("bf16,counts=f16", &tables)
                .contains("counts of a-model holds counts, which are sent exactly")
        );
        assert!(rejection("bf16,itemz=f16", &tables).contains("did you mean items?"));
        assert!(rejection("bf16", &tables[1..]).contains("nothing to quantize"));
        assert!(rejection("bf16,items=f32", &tables).contains("nothing to quantize"));
        assert!("f32".parse::<Transfer>().unwrap().check("a-model", &tables[1..]).is_ok());
    }
}
