//! Formats the output of `dunlin spot plan`: one decision on the pipeline layout, and its reason.

use dunlin_spot::Layout;
use dunlin_spot::cost::CostModel;
use dunlin_spot::policy::{NextLayout, Notice};
use serde_json::{Value, json};

/// A layout decision with the settings that produced it.
pub struct PlanReport<'a> {
    next: &'a NextLayout,
    policy: &'a str,
    costs: &'a CostModel,
    notice: Notice,
}

impl<'a> PlanReport<'a> {
    /// Creates a report on the decision `next` of the policy called `policy`.
    pub fn new(
        next: &'a NextLayout,
        policy: &'a str,
        costs: &'a CostModel,
        notice: Notice,
    ) -> PlanReport<'a> {
        PlanReport { next, policy, costs, notice }
    }

    /// Returns the layout change, its reason and any forecast as lines of text.
    pub fn to_text(&self) -> String {
        let NextLayout { current, machines, decision, .. } = self.next;
        let profile = self.costs.profile();
        let rate = profile.samples_per_second(decision.layout);
        let gpu_layout = match profile.gpus() {
            1 => String::new(),
            gpus => format!(" of {gpus} GPUs: {} on GPUs", profile.on_gpus(decision.layout)),
        };
        let mut lines = vec![
            format!(
                "{current} -> {}  ({machines} machines{gpu_layout}, {rate:.1} samples/s without preemptions)",
                decision.layout
            ),
            format!("reason: {}", decision.why),
        ];
        if !decision.forecast.is_empty() {
            let counts: Vec<String> = decision.forecast.iter().map(u32::to_string).collect();
            lines.push(format!("machines expected: {}", counts.join(" ")));
        }
        lines.join("\n")
    }

    /// Returns the report as one JSON object.
    pub fn to_json(&self) -> Value {
        let NextLayout { current, machines, decision, .. } = self.next;
        let profile = self.costs.profile();
        json!({
            "model": profile.name,
            "notice": self.notice.name(),
            "rules": self.costs.rules().name(),
            "policy": self.policy,
            "gpus": profile.gpus(),
            "machines": machines,
            "from": dimensions(*current),
            "layout": dimensions(decision.layout),
            "samples_per_second": profile.samples_per_second(decision.layout),
            "wait_for_machines": decision.layout.is_idle().then(|| profile.min_machines()),
            "why": decision.why,
            "forecast": decision.forecast,
        })
    }
}

/// Returns the number of pipelines and stages for each pipeline depth in the layout.
fn dimensions(layout: Layout) -> Vec<u32> {
    if layout.is_idle() {
        vec![0, 0]
    } else {
        layout.groups().flat_map(|run| [run.pipelines, run.stages]).collect()
    }
}
