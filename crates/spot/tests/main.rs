//! Integration tests of the planner, in one binary so that they link once.

mod baselines;
mod common;
mod corpus;
mod corrected_rules;
mod objectives;
mod published_profile;
mod published_results;
mod robustness;
mod shapes;
