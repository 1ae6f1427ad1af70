//! Inline SVG charts: lines, stacked bars and histograms. Colors come from the report's CSS classes.

use std::collections::BTreeMap;
use std::fmt::Write as _;

/// The width and height of a chart.
const SIZE: (f64, f64) = (640.0, 300.0);
/// The left, right, top and bottom coordinates of a chart's plot area.
const PLOT_AREA: (f64, f64, f64, f64) = (66.0, 626.0, 14.0, 258.0);

/// A mapping from data values to coordinates on one axis.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Scale {
    /// The interval of data values.
    domain_min: f64,
    domain_max: f64,
    /// The coordinates to which the ends of that interval map.
    range_start: f64,
    range_end: f64,
    is_log: bool,
}

impl Scale {
    /// Creates a scale that covers the finite `values`. It is logarithmic only if `is_log` is set and all of
    /// them are positive.
    pub(crate) fn from_values(
        values: impl Iterator<Item = f64>,
        range_start: f64,
        range_end: f64,
        is_log: bool,
    ) -> Scale {
        let (mut domain_min, mut domain_max) = (f64::INFINITY, f64::NEG_INFINITY);
        for value in values.filter(|value| value.is_finite()) {
            (domain_min, domain_max) = (domain_min.min(value), domain_max.max(value));
        }
        if domain_min > domain_max {
            (domain_min, domain_max) = (0.0, 1.0);
        }
        let is_log = is_log && domain_min > 0.0;
        if domain_min == domain_max && is_log {
            (domain_min, domain_max) = (domain_min / 2.0, domain_max * 2.0);
        } else if domain_min == domain_max {
            let margin = (domain_min.abs() / 100.0).max(1e-9);
            (domain_min, domain_max) = (domain_min - margin, domain_max + margin);
        }
        Scale { domain_min, domain_max, range_start, range_end, is_log }
    }

    /// Returns the coordinate of `value`.
    pub(crate) fn position(&self, value: f64) -> f64 {
        let fraction = match self.is_log {
            true => (value / self.domain_min).ln() / (self.domain_max / self.domain_min).ln(),
            false => (value - self.domain_min) / (self.domain_max - self.domain_min),
        };
        self.range_start + fraction * (self.range_end - self.range_start)
    }

    /// Returns round values for tick marks.
    pub(crate) fn ticks(&self) -> Vec<f64> {
        if self.is_log && self.domain_max / self.domain_min >= 10.0 {
            return self.log_ticks();
        }
        let step = round_step((self.domain_max - self.domain_min) / 5.0);
        let first = (self.domain_min / step).ceil();
        (0..12)
            .map(|k| (first + f64::from(k)) * step)
            .take_while(|tick| *tick <= self.domain_max + step * 1e-6)
            .collect()
    }

    fn log_ticks(&self) -> Vec<f64> {
        let (first, last) = (self.domain_min.log10().floor() as i32, self.domain_max.log10().ceil() as i32);
        let decades = last - first;
        let mantissas: &[f64] = if decades <= 2 { &[1.0, 2.0, 5.0] } else { &[1.0] };
        let stride = (decades / 6 + 1) as usize;
        let ticks = (first..=last)
            .step_by(stride)
            .flat_map(|power| mantissas.iter().map(move |mantissa| mantissa * 10f64.powi(power)));
        ticks.filter(|tick| (self.domain_min..=self.domain_max).contains(tick)).collect()
    }

    /// Encodes the scale as its five fields, separated by spaces, for the report's script.
    fn encode(&self) -> String {
        format!(
            "{} {} {} {} {}",
            self.domain_min,
            self.domain_max,
            self.range_start,
            self.range_end,
            u8::from(self.is_log)
        )
    }
}

/// Rounds `step` up to 1, 2 or 5 times a power of ten.
fn round_step(step: f64) -> f64 {
    let power = 10f64.powf(step.log10().floor());
    [1.0, 2.0, 5.0]
        .into_iter()
        .map(|mantissa| mantissa * power)
        .find(|round| *round >= step)
        .unwrap_or(10.0 * power)
}

/// Formats tick labels with a common unit and enough decimals to tell them apart.
pub(crate) fn tick_labels(ticks: &[f64]) -> Vec<String> {
    let largest = ticks.iter().fold(0.0f64, |largest, tick| largest.max(tick.abs()));
    let smallest =
        ticks.iter().map(|tick| tick.abs()).filter(|tick| *tick > 0.0).fold(f64::INFINITY, f64::min);
    if largest < 1e-3 || largest / smallest >= 1e3 {
        return ticks.iter().map(|tick| standalone_label(*tick)).collect();
    }
    let (unit, suffix) = match largest {
        m if m >= 1e9 => (1e9, "G"),
        m if m >= 1e6 => (1e6, "M"),
        m if m >= 1e4 => (1e3, "k"),
        _ => (1.0, ""),
    };
    let gap = ticks.windows(2).map(|pair| (pair[1] - pair[0]).abs() / unit).fold(f64::INFINITY, f64::min);
    let gap = if gap.is_finite() { gap } else { largest / unit / 10.0 };
    let decimals = (-(gap.log10() + 1e-9).floor()).clamp(0.0, 6.0) as usize;
    ticks.iter().map(|tick| format!("{:.decimals$}{suffix}", tick / unit)).collect()
}

/// Formats a single tick with three digits, in scientific notation if it is very large or small.
fn standalone_label(tick: f64) -> String {
    if tick == 0.0 {
        return "0".into();
    }
    let power = tick.abs().log10().floor();
    let digits = (tick / 10f64.powf(power) * 100.0).round() / 100.0;
    if (-4.0..4.0).contains(&power) {
        format!("{}", digits * 10f64.powf(power))
    } else {
        format!("{digits}e{power}")
    }
}

/// A line to plot. It has a gap wherever y is not finite.
#[derive(Clone, Debug)]
pub(crate) struct Line {
    /// The index of the color and dash pattern.
    pub(crate) style: usize,
    pub(crate) points: Vec<(f64, f64)>,
}

/// Draws a line chart. The script selects it by the CSS class `kind` and finds its data at index `chart`.
pub(crate) fn line_chart(lines: &[Line], x_name: &str, is_log: bool, kind: &str, chart: usize) -> String {
    let (left, right, top, bottom) = PLOT_AREA;
    let points = || lines.iter().flat_map(|line| &line.points).filter(|point| point.1.is_finite());
    let x = Scale::from_values(points().map(|point| point.0).chain([0.0]), left, right, false);
    let y = Scale::from_values(points().map(|point| point.1), bottom - 6.0, top + 6.0, is_log);
    let mut svg = format!(
        "<svg class=\"plot {kind}\" viewBox=\"0 0 {} {}\" role=\"img\" data-chart=\"{chart}\" data-x=\"{}\" data-y=\"{}\">",
        SIZE.0,
        SIZE.1,
        x.encode(),
        y.encode()
    );
    axes(&mut svg, &x, &y, x_name);
    for line in lines {
        svg.push_str(&path(line, &x, &y));
    }
    if is_log && !y.is_log {
        let _ = write!(
            svg,
            "<text class=\"hint\" x=\"{right}\" y=\"{}\">log scale requires positive values</text>",
            top + 2.0
        );
    }
    svg.push_str("<line class=\"cross\" y1=\"14\" y2=\"258\"></line><g class=\"marks\"></g></svg>");
    svg
}

fn axes(svg: &mut String, x: &Scale, y: &Scale, x_name: &str) {
    let (left, right, _, bottom) = PLOT_AREA;
    svg.push_str(&horizontal_grid(y, left, right));
    let ticks = x.ticks();
    for (tick, label) in ticks.iter().zip(tick_labels(&ticks)) {
        let position = x.position(*tick);
        let _ = write!(
            svg,
            "<line class=\"axis\" x1=\"{position:.1}\" x2=\"{position:.1}\" y1=\"{bottom}\" y2=\"{}\"></line>",
            bottom + 4.0
        );
        let _ = write!(
            svg,
            "<text class=\"tick mid\" x=\"{position:.1}\" y=\"{}\">{label}</text>",
            bottom + 18.0
        );
    }
    let _ = write!(
        svg,
        "<line class=\"axis\" x1=\"{left}\" x2=\"{right}\" y1=\"{bottom}\" y2=\"{bottom}\"></line>"
    );
    let middle = (left + right) / 2.0;
    let _ = write!(
        svg,
        "<text class=\"name mid\" x=\"{middle}\" y=\"{}\">{}</text>",
        SIZE.1 - 6.0,
        escape(x_name)
    );
}

/// Draws a labeled grid line from `left` to `right` at each tick of `y`.
pub(crate) fn horizontal_grid(y: &Scale, left: f64, right: f64) -> String {
    let (mut svg, ticks) = (String::new(), y.ticks());
    for (tick, label) in ticks.iter().zip(tick_labels(&ticks)) {
        let position = y.position(*tick);
        // Writing to a String cannot fail.
        let _ = write!(
            svg,
            "<line class=\"grid\" x1=\"{left}\" x2=\"{right}\" y1=\"{position:.1}\" y2=\"{position:.1}\"></line>\
             <text class=\"tick end\" x=\"{}\" y=\"{:.1}\">{label}</text>",
            left - 8.0,
            position + 4.0
        );
    }
    svg
}

/// Draws a labeled grid line from the top edge to `bottom` at each tick of `x`.
pub(crate) fn vertical_grid(x: &Scale, bottom: f64) -> String {
    let (mut svg, ticks) = (String::new(), x.ticks());
    for (tick, label) in ticks.iter().zip(tick_labels(&ticks)) {
        let position = x.position(*tick);
        let _ = write!(
            svg,
            "<line class=\"grid\" x1=\"{position:.1}\" x2=\"{position:.1}\" y1=\"0\" y2=\"{bottom}\"></line>\
             <text class=\"tick mid\" x=\"{position:.1}\" y=\"{}\">{label}</text>",
            bottom + 14.0
        );
    }
    svg
}

/// Draws one line without axes.
pub(crate) fn path(line: &Line, x: &Scale, y: &Scale) -> String {
    let (mut data, mut pen_up) = (String::new(), true);
    for (x_value, value) in &line.points {
        if !value.is_finite() {
            pen_up = true;
            continue;
        }
        let _ = write!(
            data,
            "{}{:.1} {:.1}",
            if pen_up { "M" } else { "L" },
            x.position(*x_value),
            y.position(*value)
        );
        pen_up = false;
    }
    let style = line.style;
    let mut svg = format!("<path class=\"line s{} d{}\" d=\"{data}\"></path>", style % 6, style % 4);
    let finite: Vec<_> = line.points.iter().filter(|point| point.1.is_finite()).collect();
    if let [only] = finite[..] {
        let (x, y) = (x.position(only.0), y.position(only.1));
        svg = format!("<circle class=\"dot f{}\" cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"4\"></circle>", style % 6);
    }
    svg
}

/// Draws one horizontal stacked bar per row. `segments` names the segments in the order of their CSS classes.
pub(crate) fn stacked_bars(rows: &[(String, Vec<f64>)], segments: &[&str], unit: &str) -> String {
    let (thickness, gap) = if rows.len() <= 40 { (18.0, 8.0) } else { (7.0, 2.0) };
    let longest_name = rows.iter().map(|row| row.0.chars().count()).max().unwrap_or(0) as f64;
    let left = (longest_name * 7.5 + 14.0).min(220.0);
    let height = rows.len() as f64 * (thickness + gap) + 40.0;
    let totals = rows.iter().map(|row| row.1.iter().sum::<f64>());
    let x = Scale::from_values(totals.chain([0.0]), left, SIZE.0 - 14.0, false);
    let mut svg = format!("<svg class=\"bars\" viewBox=\"0 0 {} {height}\" role=\"img\">", SIZE.0);
    let bottom = height - 34.0;
    svg.push_str(&vertical_grid(&x, bottom));
    let stride = if rows.len() <= 40 { 1 } else { 4 };
    for (index, (name, values)) in rows.iter().enumerate() {
        let top = index as f64 * (thickness + gap) + gap / 2.0;
        if index % stride == 0 {
            let middle = top + thickness / 2.0 + 4.0;
            let _ = write!(
                svg,
                "<text class=\"tick end\" x=\"{}\" y=\"{middle:.1}\">{}</text>",
                left - 8.0,
                escape(name)
            );
        }
        let mut offset = 0.0;
        for ((value, segment), class) in values.iter().zip(segments).zip(0..) {
            let (x_start, x_end) = (x.position(offset), x.position(offset + value));
            offset += value;
            if value.is_nan() || *value <= 0.0 {
                continue;
            }
            let _ = write!(
                svg,
                "<rect class=\"b{class}\" x=\"{x_start:.1}\" y=\"{top:.1}\" width=\"{:.1}\" height=\"{thickness}\">\
                 <title>{}: {segment} {value:.3} {unit}</title></rect>",
                (x_end - x_start).max(0.5),
                escape(name)
            );
        }
    }
    let middle = (left + SIZE.0) / 2.0;
    let _ = write!(
        svg,
        "<text class=\"name mid\" x=\"{middle:.1}\" y=\"{}\">{}</text></svg>",
        height - 4.0,
        escape(unit)
    );
    svg
}

/// Draws a histogram with labeled bins.
pub(crate) fn histogram(bins: &[(String, u64)], x_name: &str) -> String {
    let (left, right, _, bottom) = PLOT_AREA;
    let top = 22.0;
    let largest = bins.iter().map(|bin| bin.1).max().unwrap_or(1).max(1) as f64;
    let y = Scale::from_values([0.0, largest].into_iter(), bottom, top, false);
    let mut svg = format!("<svg class=\"bars\" viewBox=\"0 0 {} {}\" role=\"img\">", SIZE.0, SIZE.1);
    svg.push_str(&horizontal_grid(&y, left, right));
    let bin_width = ((right - left) / bins.len().max(1) as f64).min(80.0);
    let stride = (bins.iter().map(|bin| bin.0.len()).max().unwrap_or(1) as f64 * 8.0 / bin_width)
        .ceil()
        .max(1.0) as usize;
    for (index, (name, count)) in bins.iter().enumerate() {
        let (bar_x, height) = (left + index as f64 * bin_width, bottom - y.position(*count as f64));
        let height = if *count > 0 { height.max(1.0) } else { 0.0 };
        let _ = write!(
            svg,
            "<rect class=\"b0\" x=\"{:.1}\" y=\"{:.1}\" width=\"{:.1}\" height=\"{height:.1}\"><title>{name}: {count}</title></rect>",
            bar_x + bin_width * 0.08,
            bottom - height,
            bin_width * 0.84
        );
        if index % stride == 0 {
            let _ = write!(
                svg,
                "<text class=\"tick mid\" x=\"{:.1}\" y=\"{}\">{name}</text>",
                bar_x + bin_width / 2.0,
                bottom + 18.0
            );
        }
    }
    let _ = write!(
        svg,
        "<line class=\"axis\" x1=\"{left}\" x2=\"{right}\" y1=\"{bottom}\" y2=\"{bottom}\"></line>"
    );
    let middle = (left + right) / 2.0;
    let _ = write!(
        svg,
        "<text class=\"name mid\" x=\"{middle}\" y=\"{}\">{}</text></svg>",
        SIZE.1 - 6.0,
        escape(x_name)
    );
    svg
}

/// Escapes text for use in HTML elements and quoted attributes.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            '\0' => escaped.push('\u{fffd}'),
            c => escaped.push(c),
        }
    }
    escaped
}

/// Groups a histogram into at most `max_bins` bins of equal width. Returns the label and count of each bin,
/// including empty ones.
pub(crate) fn bins(histogram: &BTreeMap<i64, u64>, max_bins: usize) -> Vec<(String, u64)> {
    let (Some((min_value, _)), Some((max_value, _))) =
        (histogram.first_key_value(), histogram.last_key_value())
    else {
        return Vec::new();
    };
    // Use i128, because the difference of two i64 values can overflow.
    let (min_value, max_value) = (i128::from(*min_value), i128::from(*max_value));
    let width = (max_value - min_value) / max_bins as i128 + 1;
    let mut bins = vec![0u64; ((max_value - min_value) / width) as usize + 1];
    for (value, count) in histogram {
        let bin = &mut bins[((i128::from(*value) - min_value) / width) as usize];
        *bin = bin.saturating_add(*count);
    }
    let name = |bin: usize| {
        let first = min_value + bin as i128 * width;
        if width == 1 { first.to_string() } else { format!("{first}..{}", first + width - 1) }
    };
    bins.into_iter().enumerate().map(|(bin, count)| (name(bin), count)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_within_the_scale() {
        for (domain_min, domain_max) in
            [(0.0, 1.0), (-8.25e5, -8.01e5), (0.9301, 0.9317), (3.0, 3.0), (1e-7, 4e-7), (0.0, 1e12)]
        {
            let scale = Scale::from_values([domain_min, domain_max].into_iter(), 0.0, 100.0, false);
            let ticks = scale.ticks();
            assert!((2..=11).contains(&ticks.len()), "{domain_min} {domain_max}: {ticks:?}");
            assert!(
                ticks.iter().all(|tick| (-0.01..=100.01).contains(&scale.position(*tick))),
                "{domain_min} {domain_max}: {ticks:?}"
            );
            let mut tick_labels = tick_labels(&ticks);
            tick_labels.dedup();
            assert_eq!(
                tick_labels.len(),
                ticks.len(),
                "{domain_min} {domain_max}: {tick_labels:?} for {ticks:?}"
            );
        }
    }

    #[test]
    fn log_scale_marks_powers_and_requires_positive_values() {
        let scale = Scale::from_values([1e-4, 1.0].into_iter(), 0.0, 1.0, true);
        assert_eq!(tick_labels(&scale.ticks()), ["0.0001", "0.001", "0.01", "0.1", "1"]);
        assert!((scale.position(1e-2) - 0.5).abs() < 1e-12);
        assert!(!Scale::from_values([0.0, 1.0].into_iter(), 0.0, 1.0, true).is_log);
        assert!(Scale::from_values([f64::NAN].into_iter(), 0.0, 1.0, true).position(0.5).is_finite());
    }

    #[test]
    fn labels_share_a_unit() {
        assert_eq!(tick_labels(&[0.0, 0.02, 0.04]), ["0.00", "0.02", "0.04"]);
        assert_eq!(tick_labels(&[-820_000.0, -810_000.0]), ["-820k", "-810k"]);
        assert_eq!(tick_labels(&[0.0, 50.0, 100.0]), ["0", "50", "100"]);
    }

    #[test]
    fn line_has_a_gap_at_nan() {
        let points = vec![(0.0, 1.0), (1.0, f64::NAN), (2.0, 3.0), (3.0, 4.0)];
        let svg = line_chart(&[Line { style: 0, points }], "epochs", false, "", 0);
        assert!(!svg.contains("NaN"), "{svg}");
        let data = svg.split("<path").nth(1).unwrap();
        assert_eq!(data.matches('M').count(), 2, "{data}");
    }

    #[test]
    fn bins_preserve_counts_for_any_range() {
        assert_eq!(bins(&[(0, 3), (2, 1)].into(), 16), [("0".into(), 3), ("1".into(), 0), ("2".into(), 1)]);
        let wide: BTreeMap<i64, u64> = [(i64::MIN, 1), (0, 2), (i64::MAX, 4)].into();
        let binned = bins(&wide, 16);
        assert!(binned.len() <= 16 && binned.iter().map(|bin| bin.1).sum::<u64>() == 7, "{binned:?}");
        let binned = bins(&(0..100).map(|clocks| (clocks, 1)).collect(), 16);
        assert_eq!((binned[0].0.as_str(), binned[0].1), ("0..6", 7));
        assert!(bins(&BTreeMap::new(), 16).is_empty());
    }
}
