//! A timeline chart of a spot run: pipeline layouts, one row per machine, loss and throughput on a shared
//! time axis.

use crate::svg::{Line, Scale, escape, horizontal_grid, path, vertical_grid};
use dunlin_pipeline::audit::{Activity, Audit, End, Machine, Step};
use std::fmt::Write as _;

const WIDTH: f64 = 900.0;
/// The x coordinates of the start and the end of the time axis.
const X_RANGE: (f64, f64) = (128.0, 886.0);
/// The maximum number of machines that each get their own row. Above it, machines share rows.
const MAX_ROWS: usize = 40;
/// The maximum length of a row label, in characters.
const MAX_LABEL_CHARS: usize = 16;
/// The maximum number of points in a curve.
const MAX_POINTS: usize = 400;
/// The width below which a bar is invisible and is skipped.
const MIN_BAR_WIDTH: f64 = 0.2;

struct Timeline<'a> {
    audit: &'a Audit,
    /// The scale from running time, in multiples of `unit`, to x coordinates.
    x: Scale,
    /// The length of the time unit in seconds, and its name.
    unit: (f64, &'static str),
    svg: String,
    /// The y coordinate at which the next section starts.
    top: f64,
}

/// A group of consecutive steps.
struct Point {
    from: f64,
    to: f64,
    steps: (u64, u64),
    loss: f64,
    /// The throughput in samples per second, including idle time.
    throughput: f64,
}

/// Returns the timeline as SVG. Periods in which the run was stopped are omitted.
pub(crate) fn draw(audit: &Audit) -> String {
    let seconds = audit.running_seconds(f64::INFINITY);
    let unit = match seconds {
        s if s < 600.0 => (1.0, "seconds"),
        s if s < 10_800.0 => (60.0, "minutes"),
        _ => (3600.0, "hours"),
    };
    let x = Scale::covering([0.0, seconds / unit.0].into_iter(), X_RANGE.0, X_RANGE.1, false);
    let mut timeline = Timeline { audit, x, unit, svg: String::new(), top: 4.0 };
    timeline.layouts();
    timeline.machines();
    timeline.training_curves();
    timeline.finish()
}

impl Timeline<'_> {
    /// Returns the x coordinate of a ledger timestamp.
    fn x_at(&self, seconds: f64) -> f64 {
        self.x.at(self.audit.running_seconds(seconds) / self.unit.0)
    }

    /// Formats a ledger timestamp as running time.
    fn time(&self, seconds: f64) -> String {
        format!("{:.1} {}", self.audit.running_seconds(seconds) / self.unit.0, self.unit.1)
    }

    fn write(&mut self, text: std::fmt::Arguments<'_>) {
        let _ = self.svg.write_fmt(text); // writing to a String cannot fail
    }

    fn row_label(&mut self, middle: f64, name: &str) {
        let short = match name.chars().count() {
            0..=MAX_LABEL_CHARS => name.to_string(),
            _ => name.chars().take(MAX_LABEL_CHARS - 1).chain(['…']).collect(),
        };
        let (x, y) = (X_RANGE.0 - 8.0, middle + 4.0);
        self.write(format_args!("<text class=\"tick end\" x=\"{x}\" y=\"{y:.1}\">{}</text>", escape(&short)));
    }

    /// Draws one bar per layout, with the reason for the layout as its tooltip.
    fn layouts(&mut self) {
        const HEIGHT: f64 = 18.0;
        let layouts = &self.audit.layouts;
        if layouts.is_empty() {
            return;
        }
        let top = self.top;
        self.row_label(top + HEIGHT / 2.0, "layout");
        for (index, layout) in layouts.iter().enumerate() {
            let until = layouts.get(index + 1).map_or(f64::INFINITY, |next| next.at);
            let (from, to) = (self.x_at(layout.at), self.x_at(until));
            if to - from < MIN_BAR_WIDTH {
                continue;
            }
            let tooltip = format!(
                "{} from step {}, at {}: {}\n{:.1} s of training repeated, {:.1} s paused, {:.1} MB moved",
                layout.layout,
                layout.step,
                self.time(layout.at),
                layout.why,
                layout.repeated_seconds,
                layout.paused_seconds,
                layout.moved_bytes as f64 / 1e6
            );
            let width = (to - from - 1.0).max(MIN_BAR_WIDTH);
            self.write(format_args!(
                "<g><title>{}</title><rect class=\"b3\" fill-opacity=\"0.4\" x=\"{from:.1}\" y=\"{top}\" width=\"{width:.1}\" height=\"{HEIGHT}\"></rect>",
                escape(&tooltip)
            ));
            if width > layout.layout.len() as f64 * 7.0 + 4.0 {
                let (middle, y) = (from + width / 2.0, top + 13.0);
                self.write(format_args!(
                    "<text class=\"tick mid\" x=\"{middle:.1}\" y=\"{y}\">{}</text>",
                    layout.layout
                ));
            }
            self.svg.push_str("</g>");
        }
        self.top += HEIGHT + 8.0;
    }

    fn machines(&mut self) {
        let machines = &self.audit.machines;
        let rows = rows(machines);
        let count = rows.iter().max().map_or(0, |last| last + 1);
        let (thickness, gap) = if count <= MAX_ROWS { (14.0, 4.0) } else { (5.0, 1.0) };
        let top = self.top;
        for (machine, row) in machines.iter().zip(rows) {
            let y = top + row as f64 * (thickness + gap);
            if machines.len() <= MAX_ROWS {
                self.row_label(y + thickness / 2.0, &format!("{} {}", machine.worker, machine.host));
            }
            self.machine(machine, y, thickness);
        }
        if machines.len() > MAX_ROWS {
            self.row_label(top + 8.0, &format!("{} machines", machines.len()));
        }
        self.top += count as f64 * (thickness + gap) + 10.0;
    }

    fn machine(&mut self, machine: &Machine, y: f64, thickness: f64) {
        let zone = machine.zone.as_ref().map_or(String::new(), |zone| format!(", {zone}"));
        let name = escape(&format!("machine {} ({}{zone})", machine.worker, machine.host));
        for span in &machine.uses {
            let (from, to) = (self.x_at(span.from), self.x_at(span.to));
            if to - from < MIN_BAR_WIDTH {
                continue;
            }
            let tooltip =
                format!("{} from {} to {}", activity_name(span.on), self.time(span.from), self.time(span.to));
            self.write(format_args!(
                "<rect class=\"b{}\" x=\"{from:.1}\" y=\"{y:.1}\" width=\"{:.1}\" height=\"{thickness}\"><title>{name}: {tooltip}</title></rect>",
                span.on as usize,
                to - from
            ));
        }
        if let Some(noticed) = machine.noticed {
            let (x, when) = (self.x_at(noticed) - 4.0, self.time(noticed));
            self.write(format_args!(
                "<path class=\"f3\" d=\"M{x:.1} {y:.1}h8l-4 7z\"><title>{name}: preemption notice at \
                 {when}</title></path>"
            ));
        }
        if let End::Gone { handed_over, why } = &machine.end {
            let size = thickness.min(8.0);
            let (x, top) = (self.x_at(machine.to) - size / 2.0, y + (thickness - size) / 2.0);
            let handed_over = if *handed_over { "; it had been drained" } else { "" };
            self.write(format_args!(
                "<path class=\"line s3\" d=\"M{x:.1} {top:.1}l{size} {size}m0 -{size}l-{size} \
                 {size}\"><title>{name}: left at {}: {}{handed_over}</title></path>",
                self.time(machine.to),
                escape(why)
            ));
        }
    }

    /// Draws the loss and throughput, if the ledger has steps.
    fn training_curves(&mut self) {
        let points = points(self.audit);
        if points.is_empty() {
            return;
        }
        let top = self.top;
        self.curve("loss", 0, None, points.iter().map(|point| (point.to, point.loss)).collect());
        self.curve(
            "samples/s",
            4,
            Some(0.0),
            points.iter().map(|point| (point.to, point.throughput)).collect(),
        );
        let height = self.top - top;
        for Point { from, to, steps: (first, last), loss, throughput } in points {
            let (from, to) = (self.x.at(from / self.unit.0), self.x.at(to / self.unit.0));
            let steps =
                if first == last { format!("step {first}") } else { format!("steps {first} to {last}") };
            self.write(format_args!(
                "<rect fill-opacity=\"0\" x=\"{from:.1}\" y=\"{top}\" width=\"{:.1}\" height=\"{height}\">\
                 <title>{steps}: loss {loss:.4}, {throughput:.1} samples/s</title></rect>",
                to - from
            ));
        }
    }

    /// Draws a curve over running time. The y axis extends down to `y_min` if it is given.
    fn curve(&mut self, name: &str, style: usize, y_min: Option<f64>, points: Vec<(f64, f64)>) {
        const HEIGHT: f64 = 90.0;
        let (top, bottom) = (self.top + 6.0, self.top + HEIGHT);
        let y = Scale::covering(points.iter().map(|point| point.1).chain(y_min), bottom, top, false);
        self.svg.push_str(&horizontal_grid(&y, X_RANGE.0, X_RANGE.1));
        let middle = (top + bottom) / 2.0;
        self.write(format_args!("<text class=\"name\" x=\"2\" y=\"{middle}\">{name}</text>"));
        let points = points.into_iter().map(|(seconds, value)| (seconds / self.unit.0, value)).collect();
        self.svg.push_str(&path(&Line { style, points }, &self.x, &y));
        self.top += HEIGHT + 14.0;
    }

    /// Adds the time axis and the grid lines, and returns the SVG.
    fn finish(self) -> String {
        let (bottom, height) = (self.top, self.top + 36.0);
        let mut svg = format!("<svg class=\"bars\" viewBox=\"0 0 {WIDTH} {height}\" role=\"img\">");
        svg.push_str(&vertical_grid(&self.x, bottom));
        let (middle, below) = ((X_RANGE.0 + X_RANGE.1) / 2.0, height - 4.0);
        let _ = write!(
            svg,
            "{}<text class=\"name mid\" x=\"{middle}\" y=\"{below}\">{}</text></svg>",
            self.svg, self.unit.1
        );
        svg
    }
}

/// Assigns a row to each machine. If there are too many, a machine reuses the row of one that has left.
fn rows(machines: &[Machine]) -> Vec<usize> {
    if machines.len() <= MAX_ROWS {
        return (0..machines.len()).collect();
    }
    let mut free_from: Vec<f64> = Vec::new();
    let row = |machine: &Machine| {
        let row = free_from.iter().position(|free| *free <= machine.from).unwrap_or(free_from.len());
        free_from.resize(free_from.len().max(row + 1), 0.0);
        free_from[row] = machine.to;
        row
    };
    machines.iter().map(row).collect()
}

/// Aggregates the steps into at most [`MAX_POINTS`] groups.
fn points(audit: &Audit) -> Vec<Point> {
    let first = audit.layouts.first().map_or(0.0, |first| first.at);
    let mut from = audit.running_seconds(first);
    let group = |steps: &[Step]| {
        let (first, last) = (&steps[0], &steps[steps.len() - 1]);
        let samples: f64 = steps.iter().map(|step| f64::from(step.samples)).sum();
        let loss: f64 = steps.iter().map(|step| f64::from(step.samples) * step.loss).sum();
        let to = audit.running_seconds(last.at).max(from);
        let throughput = if to > from { samples / (to - from) } else { f64::NAN };
        let point = Point { from, to, steps: (first.step, last.step), loss: loss / samples, throughput };
        from = to;
        point
    };
    audit.steps.chunks(audit.steps.len().div_ceil(MAX_POINTS).max(1)).map(group).collect()
}

/// Returns the display name of a machine's activity.
pub(crate) fn activity_name(activity: Activity) -> &'static str {
    match activity {
        Activity::Useful => "training",
        Activity::Repeated => "repeating lost work",
        Activity::Migrating => "migrating",
        Activity::Waiting => "waiting",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_pipeline::ledger::{Event, Line as Entry};

    #[test]
    fn consecutive_machines_share_a_row_when_there_are_many() {
        let mut lines = Vec::new();
        for worker in 1..=60u32 {
            let (at, host, worker) = (f64::from(worker), "host".to_string(), u64::from(worker));
            lines.push(Entry { at, event: Event::Came { worker, host, zone: None, stays: false } });
            let event = Event::Gone { worker, handed_over: false, why: "preempted".into() };
            lines.push(Entry { at: at + 1.0, event });
        }
        lines.sort_by(|a, b| a.at.total_cmp(&b.at));
        let machines = Audit::of(&lines).machines;
        assert_eq!(rows(&machines[..40]).last(), Some(&39));
        assert_eq!(rows(&machines).iter().max(), Some(&0));
        let svg = draw(&Audit::of(&lines));
        assert!(svg.contains(">60 machines</text>") && !svg.contains("NaN"), "{svg}");
    }
}
