//! The HTML document of the run page. Its script draws the [views](super::view) of one or more runs.
//!
//! `html/uplot` holds unmodified files of the npm package uPlot 1.6.32, which draws the charts.

use crate::svg::escape;

const STYLES: [&str; 3] =
    [crate::html::STYLE, include_str!("html/uplot/uPlot.min.css"), include_str!("html/page.css")];
const UPLOT_LICENSE: &str = include_str!("html/uplot/LICENSE");
const UPLOT: &str = include_str!("html/uplot/uPlot.iife.min.js");
const BODY: &str = include_str!("html/page.html");
const SCRIPT: &str = include_str!("html/page.js");

/// Returns the page with `views` embedded as JSON. Without them, the page polls the server that it came from.
pub(super) fn render(title: &str, views: Option<&str>) -> String {
    // A script element ends at the first "</script", even inside a string.
    let data = views.unwrap_or("null").replace('<', "\\u003c");
    let connections = if views.is_some() { "" } else { "; connect-src 'self'" };
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         <meta name=\"color-scheme\" content=\"light dark\">\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'unsafe-inline'; \
         script-src 'unsafe-inline'{connections}\">\
         <title>{}</title>\n<style>\n{}</style></head>\n<body>{BODY}\
         <script type=\"application/json\" id=\"data\">{data}</script>\n\
         <script>\n/* uPlot: {UPLOT_LICENSE} */\n{UPLOT}\n{SCRIPT}</script>\n</body></html>\n",
        escape(title),
        STYLES.join("\n"),
    )
}
