//! Integration tests of the planner, in one binary so that they link once.

mod baselines;
mod common;
mod corrected_rules;
mod objectives;
mod parcae_profile;
mod parcae_results;
mod robustness;
mod simulated_layouts;
