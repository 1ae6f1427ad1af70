//! A builder for self-contained HTML reports, with styles, charts, data and script in one file.

use crate::svg::{self, Line, escape};
use serde_json::{Value, json};
use std::fmt::Write as _;

pub(crate) const STYLE: &str = include_str!("html/report.css");
const SCRIPT: &str = include_str!("html/report.js");

/// The maximum number of points in a plotted line.
const MAX_POINTS: usize = 500;

/// A named series of values over time and epochs.
#[derive(Clone, Debug)]
pub(crate) struct Curve {
    pub(crate) name: String,
    /// The points, each holding the seconds, the epochs and the value. The value may be NaN.
    pub(crate) points: Vec<(f64, f64, f64)>,
}

impl Curve {
    /// Returns at most [`MAX_POINTS`] evenly spaced points, plus the last point.
    fn downsampled(&self) -> Vec<(f64, f64, f64)> {
        let stride = self.points.len().div_ceil(MAX_POINTS).max(1);
        let last = self.points.len().saturating_sub(1);
        let sampled =
            self.points.iter().enumerate().filter(|(index, _)| index % stride == 0 || *index == last);
        sampled.map(|(_, point)| *point).collect()
    }
}

/// An HTML report under construction.
pub(crate) struct Page {
    title: String,
    time_unit: &'static str,
    /// The labels of a point's two coordinates in tooltips, as in "3 s, epoch 5".
    coordinate_labels: (&'static str, &'static str),
    body: String,
    charts: Vec<Value>,
}

impl Page {
    /// Creates an empty report whose time axis is labeled `time_unit`.
    pub(crate) fn new(title: &str, time_unit: &'static str) -> Page {
        let body = format!("<h1>{}</h1>", escape(title));
        Page { title: title.into(), time_unit, coordinate_labels: ("s", "epoch"), body, charts: Vec::new() }
    }

    /// Creates an empty report with custom axes. `time_unit` labels the time axis, and `coordinate_labels`
    /// holds the unit of a point's first coordinate and the name of its second.
    pub(crate) fn with_axes(
        title: &str,
        time_unit: &'static str,
        coordinate_labels: (&'static str, &'static str),
    ) -> Page {
        Page { coordinate_labels, ..Page::new(title, time_unit) }
    }

    /// Adds a paragraph.
    pub(crate) fn paragraph(&mut self, class: &str, text: &str) {
        let _ = write!(self.body, "<p class=\"{class}\">{}</p>", escape(text)); // writing to a String cannot fail
    }

    /// Adds a section heading.
    pub(crate) fn heading(&mut self, text: &str) {
        let _ = write!(self.body, "<h2>{}</h2>", escape(text));
    }

    /// Adds the buttons that switch the axes of all line charts.
    pub(crate) fn axis_toggles(&mut self) {
        let _ = write!(
            self.body,
            "<p class=\"switches\"><button type=\"button\" data-set=\"x\" data-to=\"seconds\">{}</button>\
             <button type=\"button\" data-set=\"x\" data-to=\"epochs\">epochs</button><span class=\"gap\"></span>\
             <button type=\"button\" data-set=\"y\" data-to=\"linear\">linear</button>\
             <button type=\"button\" data-set=\"y\" data-to=\"log\">log</button></p>",
            self.time_unit
        );
    }

    /// Opens a grid of figures.
    pub(crate) fn begin_grid(&mut self) {
        self.body.push_str("<div class=\"grid-of-figures\">");
    }

    /// Closes a grid of figures.
    pub(crate) fn end_grid(&mut self) {
        self.body.push_str("</div>");
    }

    /// Adds a line chart. It is drawn four times, by time or epochs and with a linear or log axis, and the
    /// script shows one version.
    pub(crate) fn chart(&mut self, title: &str, curves: &[Curve]) {
        let chart = self.charts.len();
        let downsampled: Vec<Vec<(f64, f64, f64)>> = curves.iter().map(Curve::downsampled).collect();
        let mut svgs = String::new();
        for (by_epochs, x) in [(false, "seconds"), (true, "epochs")] {
            let line = |(style, points): (usize, &Vec<(f64, f64, f64)>)| Line {
                style,
                points: points.iter().map(|p| (if by_epochs { p.1 } else { p.0 }, p.2)).collect(),
            };
            let lines: Vec<Line> = downsampled.iter().enumerate().map(line).collect();
            let x_name = if by_epochs { "epochs" } else { self.time_unit };
            for (log, y) in [(false, "linear"), (true, "log")] {
                svgs += &svg::line_chart(&lines, x_name, log, &format!("x-{x} y-{y}"), chart);
            }
        }
        let names: Vec<(&str, String)> = curves
            .iter()
            .enumerate()
            .map(|(index, c)| (c.name.as_str(), format!("line s{} d{}", index % 6, index % 4)))
            .collect();
        let _ = write!(
            self.body,
            "<figure><figcaption>{}</figcaption>{}<div class=\"drawing\">{svgs}<div class=\"tip\" hidden></div></div></figure>",
            escape(title),
            line_legend(&names)
        );
        self.charts.push(tooltip_data(curves, &downsampled));
    }

    /// Adds a figure with a title and a legend. `legend_entries` must be in the order of their CSS
    /// classes.
    pub(crate) fn figure(&mut self, title: &str, legend_entries: &[&str], svg_markup: &str) {
        let mut legend = String::new();
        for (class, entry) in legend_entries.iter().enumerate() {
            let _ = write!(
                legend,
                "<span><svg class=\"key\" viewBox=\"0 0 12 12\"><rect class=\"b{class}\" width=\"12\" height=\"12\"></rect></svg>{}</span>",
                escape(entry)
            );
        }
        let _ = write!(
            self.body,
            "<figure><figcaption>{}</figcaption><div class=\"legend\">{legend}</div>{svg_markup}</figure>",
            escape(title)
        );
    }

    /// Adds a table whose first column contains row headers. An empty `headers` omits the header row.
    pub(crate) fn table(&mut self, headers: &[&str], rows: &[Vec<String>]) {
        self.body.push_str("<div class=\"wide\"><table>");
        if !headers.is_empty() {
            self.body.push_str("<thead><tr>");
            for name in headers {
                let _ = write!(self.body, "<th scope=\"col\">{}</th>", escape(name));
            }
            self.body.push_str("</tr></thead>");
        }
        self.body.push_str("<tbody>");
        for row in rows {
            self.body.push_str("<tr>");
            for (index, cell) in row.iter().enumerate() {
                let (tag, scope) = if index == 0 { ("th", " scope=\"row\"") } else { ("td", "") };
                let _ = write!(self.body, "<{tag}{scope}>{}</{tag}>", escape(cell));
            }
            self.body.push_str("</tr>");
        }
        self.body.push_str("</tbody></table></div>");
    }

    /// Opens a collapsed section.
    pub(crate) fn begin_details(&mut self, title: &str) {
        let _ = write!(self.body, "<details><summary>{}</summary>", escape(title));
    }

    /// Closes a collapsed section.
    pub(crate) fn end_details(&mut self) {
        self.body.push_str("</details>");
    }

    /// Returns the complete HTML document.
    pub(crate) fn finish(self) -> String {
        // A script element ends at the first "</script", even inside a string.
        let tooltip_data = Value::Array(self.charts).to_string().replace('<', "\\u003c");
        format!(
            "<!doctype html>\n<html lang=\"en\" data-x=\"seconds\" data-y=\"linear\" data-unit=\"{}\" data-count=\"{}\"><head><meta charset=\"utf-8\">\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
             <meta name=\"color-scheme\" content=\"light dark\">\
             <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'\">\
             <title>{}</title>\n<style>\n{STYLE}</style></head>\n<body><main>{}</main>\n\
             <script type=\"application/json\" id=\"charts\">{tooltip_data}</script>\n<script>\n{SCRIPT}</script>\n</body></html>\n",
            escape(self.coordinate_labels.0),
            escape(self.coordinate_labels.1),
            escape(&self.title),
            self.body
        )
    }
}

fn line_legend(names: &[(&str, String)]) -> String {
    let mut legend = String::from("<div class=\"legend\">");
    for (name, class) in names {
        let _ = write!(
            legend,
            "<span><svg class=\"key long\" viewBox=\"0 0 28 12\"><path class=\"{class}\" d=\"M0 6L28 6\"></path></svg>{}</span>",
            escape(name)
        );
    }
    legend + "</div>"
}

/// Returns the chart data for the tooltip script. Non-finite numbers become null.
fn tooltip_data(curves: &[Curve], downsampled: &[Vec<(f64, f64, f64)>]) -> Value {
    let curve = |(curve, points): (&Curve, &Vec<(f64, f64, f64)>)| {
        let column =
            |coordinate: fn(&(f64, f64, f64)) -> f64| points.iter().map(coordinate).collect::<Vec<f64>>();
        json!({
            "name": curve.name,
            "seconds": column(|point| point.0),
            "epochs": column(|point| point.1),
            "values": column(|point| point.2),
        })
    };
    curves.iter().zip(downsampled).map(curve).collect()
}

/// The categories of a worker's time.
pub(crate) const TIME_CATEGORIES: [&str; 3] = ["compute", "wait", "exchange"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_input_is_escaped() {
        let malicious = "</script><script>alert(1)</script>\"'&";
        let mut page = Page::new(malicious, "seconds");
        page.paragraph("note", malicious);
        page.heading(malicious);
        page.chart(
            malicious,
            &[Curve { name: malicious.into(), points: vec![(0.0, 0.0, 1.0), (1.0, 1.0, f64::NAN)] }],
        );
        page.figure(
            malicious,
            &["compute"],
            &svg::stacked_bars(&[(malicious.into(), vec![1.0])], &["compute"], "seconds"),
        );
        page.table(&[malicious], &[vec![malicious.into()]]);
        page.begin_details(malicious);
        page.end_details();
        let page = page.finish();
        assert!(!page.contains("<script>alert"), "{page}");
        assert_eq!(page.matches("</script").count(), 2, "{page}");
        assert!(page.contains("\"values\":[1.0,null]"), "{page}");
    }

    #[test]
    fn downsampling_keeps_the_first_and_last_point() {
        let points = (0..12_345).map(|index| (f64::from(index), 0.0, 0.0)).collect();
        let downsampled = Curve { name: String::new(), points }.downsampled();
        assert!(downsampled.len() <= MAX_POINTS + 1, "{}", downsampled.len());
        assert_eq!((downsampled[0].0, downsampled[downsampled.len() - 1].0), (0.0, 12_344.0));
    }
}
