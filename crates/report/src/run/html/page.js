// Draws the views of one or more runs; view.rs defines their fields. Text from a run is only ever assigned to
// textContent or drawn on a canvas, so it cannot become markup.
(() => {
  "use strict";
  const POLL_MS = 400;
  const REQUEST_TIMEOUT_MS = 30000;
  const CHART_HEIGHT = 190;
  const FONT = "12px system-ui, sans-serif";

  const $ = (selector) => document.querySelector(selector);
  const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
  const number = (value) => value == null ? "–" : String(Number.isInteger(value) ? value : Number(value.toPrecision(4)));
  const seconds = (value) => value == null ? "–" : `${number(Math.round(value * 100) / 100)} s`;
  const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 6 });
  const tick = (value) => value == null ? ""
    : value !== 0 && Math.abs(value) < 1e-3 ? Number(value.toPrecision(3)).toExponential() : compact.format(value);

  let runs = JSON.parse($("#data").textContent);
  let selected = 0;
  const axes = { x: "count", y: "linear" };
  const run = () => runs[selected];

  function element(tag, text = "", className = "") {
    return Object.assign(document.createElement(tag), { textContent: text, className });
  }

  function setText(selector, text) {
    if ($(selector).textContent !== text) $(selector).textContent = text;
  }

  // Replaces the children of `parent` only if `data` has changed, so that polling keeps the selection.
  const shown = new WeakMap();
  function fill(parent, data, build) {
    const key = JSON.stringify(data);
    if (shown.get(parent) !== key) parent.replaceChildren(...build());
    shown.set(parent, key);
  }

  function createTable(headers, rows) {
    const table = element("table");
    if (headers.length) table.createTHead().insertRow().append(...headers.map((text) => element("th", text)));
    const body = table.createTBody();
    rows.forEach((row) => body.insertRow().append(...row.map((text, i) => element(i ? "td" : "th", text))));
    return table;
  }

  function drawTable(id, headers, rows) {
    $(id).hidden = rows.length === 0;
    fill($(`${id} .wide`), [headers, rows], () => [createTable(headers, rows)]);
  }

  function axis(options) {
    const rule = () => ({ stroke: color("rule"), width: 1 });
    return { stroke: color("muted"), font: FONT, labelFont: FONT, labelSize: 16, grid: rule(), ticks: rule(),
      values: (_, ticks) => ticks.map(tick), ...options };
  }

  // Creates a plot that follows the width of `parent`, and keeps its zoom when `update` gives it new data.
  function createPlot(parent, options, data) {
    const plot = new uPlot({ width: parent.clientWidth, ...options }, data, parent);
    const observer = new ResizeObserver(() => {
      if (parent.clientWidth && parent.clientWidth !== plot.width) plot.setSize({ width: parent.clientWidth, height: plot.height });
    });
    let isZoomed = false;
    (plot.hooks.setSelect ??= []).push(() => { isZoomed ||= plot.select.width > 0; });
    plot.over.addEventListener("dblclick", () => { isZoomed = false; });
    observer.observe(parent);
    return {
      update(data) {
        plot.setData(data, !isZoomed);
        if (isZoomed) plot.redraw();
      },
      destroy() {
        observer.disconnect();
        plot.destroy();
      },
    };
  }

  // The plots in each container. They are created again if `key` changes, and redrawn if `content` does.
  const plots = new Map();
  function drawPlots(container, key, content, datasets, create) {
    [key, content] = [[key, selected, color("back")], content].map((value) => JSON.stringify(value));
    const old = plots.get(container);
    if (old?.key !== key) old?.plots.forEach((plot) => plot.destroy());
    else if (old.content !== content) old.plots.forEach((plot, i) => plot.update(datasets[i]));
    plots.set(container, { key, content, plots: old?.key === key ? old.plots : create() });
  }

  // Draws charts of the form {title, x_label, is_histogram, isLog, series: [{name, points: [[x, y]]}]}.
  function drawCharts(id, charts) {
    const datasets = charts.map((chart) => {
      const tables = chart.series.map(({ points }) => {
        const valid = points.filter(([x]) => x != null).sort((a, b) => a[0] - b[0]);
        return [valid.map(([x]) => x), valid.map(([, y]) => chart.isLog && !(y > 0) ? null : y)];
      });
      return tables.length === 1 ? tables[0] : uPlot.join(tables);
    });
    const key = charts.map((chart) => [chart.x_label, chart.isLog, chart.is_histogram, chart.series.map(({ name }) => name)]);
    drawPlots(id, key, datasets, datasets, () => {
      $(id).replaceChildren(...charts.map(() => element("figure")));
      return charts.map((chart, i) => {
        const parent = element("div");
        $(id).children[i].append(element("figcaption"), parent);
        return createPlot(parent, chartOptions(chart), datasets[i]);
      });
    });
    charts.forEach((chart, i) => setText(`${id} > :nth-child(${i + 1}) figcaption`, chart.title));
  }

  function chartOptions(chart) {
    const series = chart.series.map(({ name }, i) => ({
      label: name, stroke: color(`c${i % 6}`), width: 2, dash: [[], [7, 3], [2, 3]][i % 3], spanGaps: chart.series.length > 1,
      value: (_, value) => number(value),
      ...chart.is_histogram && { paths: uPlot.paths.bars({ size: [0.7, 60] }), fill: color("c0"), points: { show: false } },
    }));
    const scales = { x: { time: false }, y: { distr: chart.isLog ? 3 : 1 } };
    if (chart.is_histogram) scales.x.range = (_, min, max) => [min - 1, max + 1];
    if (chart.startsAtZero) scales.y.range = (_, __, max) => [0, max * 1.1 || 1];
    const integers = chart.x_label === "seconds" ? {} : { incrs: [...Array(12).keys()].flatMap((e) => [1, 2, 5].map((m) => m * 10 ** e)) };
    return { height: CHART_HEIGHT, scales, axes: [axis({ size: 28, label: chart.x_label, ...integers }), axis({ size: 64 })],
      series: [{ label: chart.x_label, value: (_, value) => number(value) }, ...series] };
  }

  function curveChart(title, curves) {
    const column = axes.x === "seconds" ? 0 : 1;
    const series = curves.map(({ name, points }) => ({ name, points: points.map((point) => [point[column], point[2]]) }));
    const isLog = axes.y === "log" && curves.some(({ points }) => points.some((point) => point[2] > 0));
    return { title, x_label: column ? run().progress.unit : "seconds", isLog, series };
  }

  // Metrics that differ only in their dataset, such as train_rmse and test_rmse, share a chart.
  function drawCurves() {
    const base = (name) => name.replace(/^(train|test|validation|val|heldout|dual)_/, "");
    const groups = new Map(run().main_metric ? [[base(run().main_metric), []]] : []);
    run().curves.forEach((curve) => groups.set(base(curve.name), [...groups.get(base(curve.name)) ?? [], curve]));
    const charts = [...groups].filter(([, curves]) => curves.length).map(([title, curves]) => curveChart(title, curves));
    $("#learning").hidden = charts.length === 0;
    setText("#unit", run().progress.unit);
    document.querySelectorAll("[data-axis]").forEach((button) =>
      button.setAttribute("aria-pressed", axes[button.dataset.axis] === button.dataset.value));
    drawCharts("#curves", charts);
  }

  const share = (row, column, activity) => (row.shares.charCodeAt(column * run().activities.length + activity) - 97) / 25;
  const straggler = () => run().diagnosis.bottlenecks.find(({ worker }) => worker)?.worker;

  function paintTimeline(plot) {
    const { ctx, bbox } = plot;
    const { rows, columns, seconds: total } = run().timeline;
    const ratio = uPlot.pxRatio;
    const pitch = bbox.height / rows.length;
    const height = pitch < 10 * ratio ? pitch : pitch - 4 * ratio;
    const x = (time) => Math.max(bbox.left, Math.min(bbox.left + bbox.width, Math.round(plot.valToPos(time, "x", true))));
    const edges = Array.from({ length: columns + 1 }, (_, column) => x(column / columns * total));
    const colors = run().activities.map((_, activity) => color(`b${activity}`));
    const [alert, muted, text, panel] = ["alert", "muted", "text", "panel"].map(color);
    ctx.save();
    ctx.textBaseline = "middle";
    rows.forEach((row, index) => {
      const cell = (column) => row.shares.slice(column * colors.length, (column + 1) * colors.length);
      // Equal intervals are painted together.
      for (let start = 0, end = 1; start < columns; start = end++) {
        while (end < columns && cell(end) === cell(start)) end++;
        let filled = 0;
        colors.forEach((fillStyle, activity) => {
          const part = Math.min(share(row, start, activity) * height, height - filled);
          if (!(part > 0)) return;
          filled += part;
          ctx.fillStyle = fillStyle;
          ctx.fillRect(edges[start], bbox.top + index * pitch + height - filled, edges[end] - edges[start], part);
        });
      }
    });
    // Thin rows have room only for some labels. Those of slow and failed workers come first.
    const isFlagged = (row) => row.name === straggler() || row.failures.length > 0;
    const priority = (row) => (row.name === straggler()) + isFlagged(row);
    const labeled = [];
    [...rows.entries()].sort(([, a], [, b]) => priority(b) - priority(a)).forEach(([index, row]) => {
      const y = bbox.top + index * pitch + height / 2;
      ctx.font = `${isFlagged(row) ? "bold " : ""}${12 * ratio}px system-ui, sans-serif`;
      if (labeled.every((other) => Math.abs(other - y) >= 14 * ratio)) {
        let label = [...row.name].slice(0, 40);
        while (label.length > 2 && ctx.measureText(label.join("")).width > bbox.left - 8 * ratio) label.splice(-2, 2, "…");
        Object.assign(ctx, { textAlign: "right", fillStyle: isFlagged(row) ? alert : muted });
        ctx.fillText(label.join(""), bbox.left - 6 * ratio, y);
        labeled.push(y);
      }
      if (row.name === straggler()) {
        Object.assign(ctx, { strokeStyle: alert, lineWidth: 2 * ratio });
        ctx.strokeRect(bbox.left, y - height / 2 - ratio, bbox.width, height + 2 * ratio);
      }
      Object.assign(ctx, { textAlign: "center", fillStyle: text, strokeStyle: panel, lineWidth: 4 * ratio, font: `bold ${16 * ratio}px system-ui, sans-serif` });
      for (const [mark, time] of [["▼", row.notice], ...row.failures.map((time) => ["✕", time])]) {
        if (time == null || time < plot.scales.x.min || time > plot.scales.x.max) continue;
        ctx.strokeText(mark, x(time), y);
        ctx.fillText(mark, x(time), y);
      }
    });
    ctx.restore();
  }

  function describePointer(plot) {
    const { rows, columns, seconds: total } = run().timeline;
    const row = rows[Math.floor(plot.cursor.top / plot.over.clientHeight * rows.length)];
    if (!row || plot.cursor.left < 0) return;
    const time = plot.posToVal(plot.cursor.left, "x");
    const column = Math.max(0, Math.min(columns - 1, Math.floor(time / total * columns)));
    const parts = run().activities.map((name, activity) => `${name} ${Math.round(100 * share(row, column, activity))}%`);
    setText("#pointer", `${row.name} at ${seconds(time)}: ${parts.join(", ")}`);
  }

  function drawTimeline() {
    const { activities, timeline: { rows, seconds: total } } = run();
    const isEmpty = $("#workers").hidden = rows.length === 0 || !(total > 0);
    const marks = [rows.some((row) => row.failures.length) && "✕ failed or left", rows.some((row) => row.notice != null) && "▼ preemption notice"];
    fill($("#activities"), [activities, marks], () => [
      ...activities.map((name, i) => {
        const [entry, swatch] = [element("span", name), element("i", "", "swatch")];
        swatch.style.background = `var(--b${i})`;
        entry.prepend(swatch);
        return entry;
      }),
      ...marks.filter(Boolean).map((mark) => element("span", mark)),
    ]);
    const data = [[0, total], [null, null]];
    const longest = rows.reduce((length, row) => Math.max(length, row.name.length), 0);
    drawPlots("#timeline", [isEmpty, rows.length, longest], [run().timeline, straggler()], [data], () => isEmpty ? [] : [createPlot($("#timeline"), {
      height: 52 + rows.length * Math.max(4, Math.min(28, Math.floor(420 / rows.length))),
      padding: [8, 12, 0, Math.min(16 + 8 * longest, $("#timeline").clientWidth * 0.4)],
      scales: { x: { time: false }, y: { range: [0, 1] } },
      axes: [axis({ size: 28, label: "seconds of training", grid: { show: false } }), { show: false }],
      series: [{}, {}],
      legend: { show: false },
      cursor: { y: false, points: { show: false } },
      hooks: { draw: [paintTimeline], setCursor: [describePointer] },
    }, data)]);
  }

  function drawAnswer(id, { headline, detail }) {
    setText(`${id} strong`, headline);
    setText(`${id} p`, detail);
  }

  function drawAnswers() {
    const { quality, finish, progress, failures, diagnosis: { bottlenecks: [main, ...others], otherwise } } = run();
    drawAnswer("#quality", quality);
    const failed = [...new Set(failures.map(({ worker }) => worker).filter(Boolean))];
    const lost = failed.length ? `\nLost: ${failed.slice(0, 3).join(", ")}${failed.length > 3 ? ` and ${failed.length - 3} more` : ""}.` : "";
    drawAnswer("#finish", { headline: finish.headline, detail: finish.detail + lost });
    Object.assign($("progress"), { hidden: progress.fraction == null, value: progress.fraction ?? 0 });
    const detail = main && [main.advice, ...others.map(({ text }) => `Also: ${text}.`)].join("\n");
    drawAnswer("#bottleneck", main ? { headline: main.text, detail } : otherwise);
    $("#bottleneck").classList.toggle("alert", Boolean(main));
  }

  function drawComparison() {
    const metric = run().main_metric;
    const compared = runs.length > 1 ? runs : [];
    const names = [...new Set(compared.flatMap(({ settings }) => Object.keys(settings)))];
    const differing = names.filter((name) => compared.some(({ settings }) => settings[name] !== run().settings[name]));
    drawTable("#comparison", ["run", "state", metric ?? "metric", "time", ...differing], compared.map((other) =>
      [other.name, other.state, number(other.metrics[metric]), seconds(other.progress.seconds), ...differing.map((name) => other.settings[name] ?? "–")]));
    const curves = compared.flatMap(({ name, curves }) => curves.filter((curve) => curve.name === metric).map(({ points }) => ({ name, points })));
    drawCharts("#overlay", curves.length ? [curveChart(metric, curves)] : []);
  }

  function draw() {
    const view = run();
    document.title = `${view.name} · Dunlin`;
    setText("#name", view.name);
    setText("#summary", view.summary);
    setText("#state", view.state);
    $("#state").className = `badge ${view.state}`;
    $("#runs").hidden = runs.length < 2;
    fill($("#runs"), runs.map(({ name }) => name), () => runs.map(({ name }) => element("option", name)));
    fill($("#warnings"), view.warnings, () => view.warnings.map((text) => element("p", text, "note")));
    drawAnswers();
    drawTimeline();
    drawCurves();
    fill($("#model"), view.model_tables, () => view.model_tables.flatMap(([title, headers, rows]) => {
      const frame = element("div", "", "wide");
      frame.append(createTable(headers, rows));
      return [element("h2", title), frame];
    }));
    drawComparison();
    drawTable("#failures", ["at", "worker", "cause", "work repeated", "paused"], view.failures.map((failure) =>
      [seconds(failure.seconds), failure.worker ?? "–", failure.cause, seconds(failure.repeated_seconds), seconds(failure.paused_seconds)]));
    drawTable("#spot", [], view.spot);
    $("#resources").hidden = view.charts.length === 0;
    drawCharts("#usage", view.charts.map((chart) =>
      ({ ...chart, startsAtZero: true, series: [{ name: chart.is_histogram ? "reads" : "value", points: chart.points }] })));
    drawTable("#totals", ["worker", ...view.activities, "peak memory, MB"], view.workers.map((worker) =>
      [worker.name, ...worker.seconds.map(seconds), number(worker.peak_rss_mb)]));
    drawTable("#details", [], [...view.details, ...Object.entries(view.metrics).map(([name, value]) => [name, number(value)])]);
    drawTable("#events", [], view.events.map((text) => ["", text]));
  }

  // Fetches and draws the runs, unless they still have the given version.
  async function poll(version) {
    let fresh;
    try {
      if (!document.hidden || !runs) {
        const options = { headers: version ? { "If-None-Match": version } : {}, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) };
        // The query holds the token, if there is one.
        const response = await fetch(`api/runs${location.search}`, options);
        if (response.ok) [fresh, version] = [await response.json(), response.headers.get("ETag")];
        else if (response.status !== 304) throw new Error(await response.text());
        $("#connection").hidden = true;
      }
    } catch (error) {
      setText("#connection", `The dashboard server does not answer (${error.message}). Restart it with: dunlin ui DIR`);
      $("#connection").hidden = false;
    }
    setTimeout(poll, POLL_MS, version);
    if (!fresh) return;
    runs = fresh;
    selected = Math.min(selected, runs.length - 1);
    draw();
  }

  document.querySelectorAll("[data-axis]").forEach((button) => button.addEventListener("click", () => {
    axes[button.dataset.axis] = button.dataset.value;
    draw();
  }));
  $("#runs").addEventListener("change", (event) => {
    selected = event.target.selectedIndex;
    draw();
  });
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => runs && draw());
  if (runs) draw();
  else poll();
})();
