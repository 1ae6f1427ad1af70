//! The public API of `dunlin_pipeline`. Written by generate.py; do not edit.

use dunlin_pipeline::Adviser as _;
use dunlin_pipeline::Choose as _;
use dunlin_pipeline::Course as _;
use dunlin_pipeline::Gradient as _;
use dunlin_pipeline::Machine as _;
use dunlin_pipeline::Network as _;
use dunlin_pipeline::Pass as _;
use dunlin_pipeline::Passed as _;
use dunlin_pipeline::Planner as _;
use dunlin_pipeline::Present as _;
use dunlin_pipeline::Setup as _;
use dunlin_pipeline::Situation as _;
use dunlin_pipeline::Stage as _;
use dunlin_pipeline::Watch as _;
use dunlin_pipeline::Wish as _;
use dunlin_pipeline::audit as _;
use dunlin_pipeline::audit::Audit as _;
use dunlin_pipeline::audit::Bill as _;
use dunlin_pipeline::audit::Decision as _;
use dunlin_pipeline::audit::End as _;
use dunlin_pipeline::audit::Fault as _;
use dunlin_pipeline::audit::Instead as _;
use dunlin_pipeline::audit::Layout as _;
use dunlin_pipeline::audit::Machine as _;
use dunlin_pipeline::audit::Part as _;
use dunlin_pipeline::audit::Plan as _;
use dunlin_pipeline::audit::Proof as _;
use dunlin_pipeline::audit::Seconds as _;
use dunlin_pipeline::audit::Span as _;
use dunlin_pipeline::audit::Step as _;
use dunlin_pipeline::audit::Use as _;
use dunlin_pipeline::lead as _;
use dunlin_pipeline::ledger as _;
use dunlin_pipeline::ledger::Event as _;
use dunlin_pipeline::ledger::FILE as _;
use dunlin_pipeline::ledger::Goal as _;
use dunlin_pipeline::ledger::HANDED_OVER as _;
use dunlin_pipeline::ledger::LEAD_LOST as _;
use dunlin_pipeline::ledger::Ledger as _;
use dunlin_pipeline::ledger::Line as _;
use dunlin_pipeline::ledger::Read as _;
use dunlin_pipeline::ledger::last_worker as _;
use dunlin_pipeline::ledger::read as _;
use dunlin_pipeline::network as _;
use dunlin_pipeline::network::Course as _;
use dunlin_pipeline::network::Gradient as _;
use dunlin_pipeline::network::Network as _;
use dunlin_pipeline::network::Pass as _;
use dunlin_pipeline::network::Passed as _;
use dunlin_pipeline::network::part as _;
use dunlin_pipeline::order as _;
use dunlin_pipeline::order::digest as _;
use dunlin_pipeline::order::epoch as _;
use dunlin_pipeline::places as _;
use dunlin_pipeline::places::cheapest as _;
use dunlin_pipeline::planner as _;
use dunlin_pipeline::planner::Adviser as _;
use dunlin_pipeline::planner::Budget as _;
use dunlin_pipeline::planner::Planner as _;
use dunlin_pipeline::planner::Prices as _;
use dunlin_pipeline::planner::replay as _;
use dunlin_pipeline::replace as _;
use dunlin_pipeline::survey as _;
use dunlin_pipeline::survey::Survey as _;
use dunlin_pipeline::survey::Timed as _;
use dunlin_pipeline::survey::Wire as _;
use dunlin_pipeline::terms as _;
use dunlin_pipeline::terms::PRICES as _;
use dunlin_pipeline::terms::Terms as _;
use dunlin_pipeline::terms::verdict as _;
use dunlin_pipeline::work as _;
const _: () = { fn f(x: dunlin_pipeline::Adviser) { match x { dunlin_pipeline::Adviser { .. } => { } } } };
const _: () = { fn f<T: Send>() { f::<dunlin_pipeline::Adviser>() } };
const _: () = { fn f(a: dunlin_pipeline::Planner, b: Option<f64>, c: Option<dunlin_pipeline::planner::Budget>) { let _: dunlin_pipeline::Adviser = <dunlin_pipeline::Adviser>::new(a, b, c); } };
const _: () = { struct S<T>(T); impl<Base: dunlin_pipeline::Choose> dunlin_pipeline::Choose for S<Base> where Self:  {
    fn choose(self: &mut Self, _: &dunlin_pipeline::Situation) -> (dunlin_spot::Layout, String) { panic!() }
    fn cut(self: &Self, _: u32) -> Vec<dunlin_pipeline::Stage> { panic!() }
    fn bytes(self: &Self, _: u32) -> f64 { panic!() }
} };
const _: () = { struct S<T>(T); impl<Base: dunlin_pipeline::Choose> dunlin_pipeline::Choose for S<Base> where Self:  {
    fn choose(self: &mut Self, _: &dunlin_pipeline::Situation) -> (dunlin_spot::Layout, String) { panic!() }
    fn cut(self: &Self, _: u32) -> Vec<dunlin_pipeline::Stage> { panic!() }
    fn bytes(self: &Self, _: u32) -> f64 { panic!() }
    fn measure(self: &mut Self, _: dunlin_spot::Layout, _: f64, _: f64) { panic!() }
    fn paused(self: &mut Self, _: f64) { panic!() }
    fn wired(self: &mut Self, _: u64, _: dunlin_pipeline::survey::Wire) { panic!() }
    fn shuns(self: &Self, _: u64) -> bool { panic!() }
    fn events(self: &mut Self) -> Vec<dunlin_pipeline::ledger::Event> { panic!() }
} };
const _: () = { fn f(x: dunlin_pipeline::Course) { match x { dunlin_pipeline::Course { samples: f0, batch: f1, lanes: f2, steps: f3, seed: f4, layers: f5, data: f6 } => { let _: u32 = f0; let _: u32 = f1; let _: u32 = f2; let _: u64 = f3; let _: Option<u64> = f4; let _: u32 = f5; let _: u64 = f6; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::cmp::Eq + std::fmt::Debug>() { f::<dunlin_pipeline::Course>() } };
const _: () = { fn f(a: &dunlin_pipeline::Course) { let _: u64 = <dunlin_pipeline::Course>::steps_per_epoch(a); } };
const _: () = { fn f(a: &dunlin_pipeline::Course, b: u64) { let _: std::ops::Range<u32> = <dunlin_pipeline::Course>::places(a, b); } };
const _: () = { fn f(a: &dunlin_pipeline::Course, b: u64) { let _: u32 = <dunlin_pipeline::Course>::lanes_of(a, b); } };
const _: () = { fn f(x: dunlin_pipeline::Gradient) { match x { dunlin_pipeline::Gradient { .. } => { } } } };
const _: () = { fn f<T: Clone + Default + Send + Sync + std::fmt::Debug>() { f::<dunlin_pipeline::Gradient>() } };
const _: () = { fn f(a: &mut dunlin_pipeline::Gradient, b: &[f32]) { let _: () = <dunlin_pipeline::Gradient>::put(a, b); } };
const _: () = { fn f(x: dunlin_pipeline::Machine) { match x { dunlin_pipeline::Machine { host: f0, zone: f1, stays: f2 } => { let _: String = f0; let _: Option<String> = f1; let _: bool = f2; } } } };
const _: () = { fn f<T: Clone + Default + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::Machine>() } };
const _: () = { struct S<T>(T); impl<Base: dunlin_pipeline::Network> dunlin_pipeline::Network for S<Base> where Self:  {
    fn forward(self: &mut Self, _: &dunlin_pipeline::Pass, _: std::ops::Range<u32>, _: Option<std::sync::Arc<dunlin_comm::Buffer>>, _: bool) -> dunlin_comm::Result<dunlin_pipeline::Passed> { panic!() }
    fn backward(self: &mut Self, _: &dunlin_pipeline::Pass, _: std::ops::Range<u32>, _: Option<std::sync::Arc<dunlin_comm::Buffer>>, _: &mut dunlin_pipeline::Gradient) -> dunlin_comm::Result<Option<dunlin_comm::Buffer>> { panic!() }
    fn settle(self: &mut Self, _: u64, _: &[f32]) -> dunlin_comm::Result<dunlin_comm::Buffer> { panic!() }
    fn apply(self: &mut Self, _: u64, _: std::ops::Range<u32>, _: &[f32], _: &dunlin_comm::Buffer) -> dunlin_comm::Result<()> { panic!() }
    fn state(self: &mut Self, _: u32) -> dunlin_comm::Result<dunlin_comm::Buffer> { panic!() }
    fn restore(self: &mut Self, _: u32, _: &dunlin_comm::Buffer) -> dunlin_comm::Result<()> { panic!() }
    fn keep(self: &mut Self, _: std::ops::Range<u32>) { panic!() }
} };
const _: () = { fn f(x: dunlin_pipeline::Pass) { match x { dunlin_pipeline::Pass { step: f0, lane: f1, samples: f2, share: f3 } => { let _: u64 = f0; let _: u32 = f1; let _: Vec<u32> = f2; let _: f64 = f3; } } } };
const _: () = { fn f<T: Clone + Send + Sync + std::fmt::Debug>() { f::<dunlin_pipeline::Pass>() } };
const _: () = { fn f(x: dunlin_pipeline::Passed) { match x { dunlin_pipeline::Passed::On { 0: f0 } => { let _: dunlin_comm::Buffer = f0; } dunlin_pipeline::Passed::Loss { 0: f0 } => { let _: f64 = f0; } } } };
const _: () = { fn f<T: Clone + Send + Sync + std::fmt::Debug>() { f::<dunlin_pipeline::Passed>() } };
const _: () = { fn f(x: dunlin_pipeline::Planner) { match x { dunlin_pipeline::Planner { .. } => { } } } };
const _: () = { fn f<T: Clone + Send + Sync + std::fmt::Debug>() { f::<dunlin_pipeline::Planner>() } };
const _: () = { fn f(a: &mut dunlin_pipeline::Planner, b: u32, c: &dunlin_pipeline::ledger::Goal) { let _: (f64, Option<u32>) = <dunlin_pipeline::Planner>::due(a, b, c); } };
const _: () = { fn f(a: dunlin_pipeline::survey::Survey) { let _: dunlin_comm::Result<dunlin_pipeline::Planner> = <dunlin_pipeline::Planner>::new(a); } };
const _: () = { fn f(a: &mut dunlin_pipeline::Planner, b: &dunlin_pipeline::ledger::Event) { let _: () = <dunlin_pipeline::Planner>::hear(a, b); } };
const _: () = { fn f(a: &dunlin_pipeline::Planner) { let _: String = <dunlin_pipeline::Planner>::profile(a); } };
const _: () = { fn f(a: &dunlin_pipeline::Planner, b: u32) { let _: dunlin_spot::Layout = <dunlin_pipeline::Planner>::best(a, b); } };
const _: () = { fn f(a: &mut dunlin_pipeline::Planner, b: u32, c: dunlin_spot::Layout, d: Option<&dunlin_pipeline::ledger::Goal>) { let _: dunlin_comm::Result<(dunlin_spot::Layout, String)> = <dunlin_pipeline::Planner>::decide(a, b, c, d); } };
const _: () = { fn f(x: dunlin_pipeline::Present) { match x { dunlin_pipeline::Present { machine: f0, is_busy: f1 } => { let _: dunlin_pipeline::Machine = f0; let _: bool = f1; } } } };
const _: () = { fn f<T: Clone + Default + Send + Sync + std::fmt::Debug>() { f::<dunlin_pipeline::Present>() } };
const _: () = { fn f(x: dunlin_pipeline::Setup) { match x { dunlin_pipeline::Setup { hosts: f0, host: f1, wanted: f2, course: f3, out: f4, save_every: f5, terms: f6 } => { let _: Option<dunlin_comm::Hosts> = f0; let _: String = f1; let _: usize = f2; let _: dunlin_pipeline::Course = f3; let _: Option<std::path::PathBuf> = f4; let _: f64 = f5; let _: dunlin_pipeline::terms::Terms = f6; } } } };
const _: () = { fn f<T: Clone + Send + Sync + std::fmt::Debug>() { f::<dunlin_pipeline::Setup>() } };
const _: () = { fn f(x: dunlin_pipeline::Situation) { match x { dunlin_pipeline::Situation { there: f0, layout: f1, samples: f2, now: f3 } => { let _: std::collections::BTreeMap<u64, dunlin_pipeline::Present> = f0; let _: dunlin_spot::Layout = f1; let _: f64 = f2; let _: f64 = f3; } } } };
const _: () = { fn f<T: Clone + Send + Sync + std::fmt::Debug>() { f::<dunlin_pipeline::Situation>() } };
const _: () = { fn f(x: dunlin_pipeline::Stage) { match x { dunlin_pipeline::Stage { layers: f0, lean: f1, ahead: f2 } => { let _: std::ops::Range<u32> = f0; let _: bool = f1; let _: u32 = f2; } } } };
const _: () = { fn f<T: Clone + Send + Sync + std::fmt::Debug>() { f::<dunlin_pipeline::Stage>() } };
const _: () = { struct S<T>(T); impl<Base: dunlin_pipeline::Watch> dunlin_pipeline::Watch for S<Base> where Self:  {
    fn tell(self: &mut Self, _: &dunlin_pipeline::ledger::Event) { panic!() }
    fn wish(self: &mut Self) -> dunlin_comm::Result<Option<dunlin_pipeline::Wish>> { panic!() }
} };
const _: () = { fn f(x: dunlin_pipeline::Wish) { match x { dunlin_pipeline::Wish::Stop => { } dunlin_pipeline::Wish::Leave { 0: f0 } => { let _: Option<f64> = f0; } dunlin_pipeline::Wish::Stay => { } } } };
const _: () = { fn f<T: Clone + Copy + Send + Sync + std::fmt::Debug>() { f::<dunlin_pipeline::Wish>() } };
const _: () = { fn f(x: dunlin_pipeline::audit::Audit) { match x { dunlin_pipeline::audit::Audit { began: f0, plan: f1, proof: f2, steps: f3, machines: f4, parts: f5, layouts: f6, decisions: f7, ended: f8, interval_seconds: f9 } => { let _: f64 = f0; let _: Option<dunlin_pipeline::audit::Plan> = f1; let _: dunlin_pipeline::audit::Proof = f2; let _: Vec<dunlin_pipeline::audit::Step> = f3; let _: Vec<dunlin_pipeline::audit::Machine> = f4; let _: Vec<dunlin_pipeline::audit::Part> = f5; let _: Vec<dunlin_pipeline::audit::Layout> = f6; let _: Vec<dunlin_pipeline::audit::Decision> = f7; let _: Option<String> = f8; let _: f64 = f9; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::audit::Audit>() } };
const _: () = { fn f(a: &dunlin_pipeline::audit::Audit, b: dunlin_pipeline::audit::Part, c: u64) { let _: dunlin_spot::Result<dunlin_spot::trace::Availability> = <dunlin_pipeline::audit::Audit>::availability(a, b, c); } };
const _: () = { fn f(a: &dunlin_pipeline::audit::Audit, b: &dunlin_spot::profile::Profile, c: &dunlin_pipeline::audit::Bill) { let _: dunlin_spot::Result<Vec<dunlin_pipeline::audit::Instead>> = <dunlin_pipeline::audit::Audit>::instead(a, b, c); } };
const _: () = { fn f(a: &dunlin_pipeline::audit::Audit, b: dunlin_spot::profile::Dollars, c: Option<&dunlin_spot::market::PriceSeries>) { let _: dunlin_spot::Result<dunlin_pipeline::audit::Bill> = <dunlin_pipeline::audit::Audit>::bill(a, b, c); } };
const _: () = { fn f(a: &[dunlin_pipeline::ledger::Line]) { let _: dunlin_pipeline::audit::Audit = <dunlin_pipeline::audit::Audit>::of(a); } };
const _: () = { fn f(a: &dunlin_pipeline::audit::Audit) { let _: dunlin_pipeline::audit::Seconds = <dunlin_pipeline::audit::Audit>::seconds(a); } };
const _: () = { fn f(a: &dunlin_pipeline::audit::Audit) { let _: u64 = <dunlin_pipeline::audit::Audit>::samples(a); } };
const _: () = { fn f(a: &dunlin_pipeline::audit::Audit, b: f64) { let _: f64 = <dunlin_pipeline::audit::Audit>::running_seconds(a, b); } };
const _: () = { fn f(x: dunlin_pipeline::audit::Bill) { match x { dunlin_pipeline::audit::Bill { spot: f0, on_demand: f1 } => { let _: f64 = f0; let _: f64 = f1; } } } };
const _: () = { fn f<T: Clone + Copy + Default + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::audit::Bill>() } };
const _: () = { fn f(a: &dunlin_pipeline::audit::Bill) { let _: f64 = <dunlin_pipeline::audit::Bill>::sum(a); } };
const _: () = { fn f(x: dunlin_pipeline::audit::Decision) { match x { dunlin_pipeline::audit::Decision { at: f0, machines: f1, from: f2, to: f3, why: f4 } => { let _: f64 = f0; let _: u32 = f1; let _: String = f2; let _: String = f3; let _: String = f4; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::audit::Decision>() } };
const _: () = { fn f(x: dunlin_pipeline::audit::End) { match x { dunlin_pipeline::audit::End::There => { } dunlin_pipeline::audit::End::Stopped => { } dunlin_pipeline::audit::End::Gone { handed_over: f0, why: f1 } => { let _: bool = f0; let _: String = f1; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::audit::End>() } };
const _: () = { fn f(x: dunlin_pipeline::audit::Fault) { match x { dunlin_pipeline::audit::Fault { step: f0, found: f1, wanted: f2 } => { let _: u64 = f0; let _: String = f1; let _: String = f2; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug + std::fmt::Display>() { f::<dunlin_pipeline::audit::Fault>() } };
const _: () = { fn f(x: dunlin_pipeline::audit::Instead) { match x { dunlin_pipeline::audit::Instead { policy: f0, about: f1, samples: f2, dollars: f3 } => { let _: &'static str = f0; let _: &'static str = f1; let _: f64 = f2; let _: f64 = f3; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::audit::Instead>() } };
const _: () = { fn f(x: dunlin_pipeline::audit::Layout) { match x { dunlin_pipeline::audit::Layout { at: f0, step: f1, layout: f2, why: f3, repeated_seconds: f4, paused_seconds: f5, moved_bytes: f6 } => { let _: f64 = f0; let _: u64 = f1; let _: String = f2; let _: String = f3; let _: f64 = f4; let _: f64 = f5; let _: u64 = f6; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::audit::Layout>() } };
const _: () = { fn f(x: dunlin_pipeline::audit::Machine) { match x { dunlin_pipeline::audit::Machine { worker: f0, host: f1, zone: f2, stays: f3, from: f4, to: f5, noticed: f6, end: f7, uses: f8 } => { let _: u64 = f0; let _: String = f1; let _: Option<String> = f2; let _: bool = f3; let _: f64 = f4; let _: f64 = f5; let _: Option<f64> = f6; let _: dunlin_pipeline::audit::End = f7; let _: Vec<dunlin_pipeline::audit::Span> = f8; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::audit::Machine>() } };
const _: () = { fn f(x: dunlin_pipeline::audit::Part) { match x { dunlin_pipeline::audit::Part { from: f0, to: f1 } => { let _: f64 = f0; let _: f64 = f1; } } } };
const _: () = { fn f<T: Clone + Copy + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::audit::Part>() } };
const _: () = { fn f(a: &dunlin_pipeline::audit::Part) { let _: f64 = <dunlin_pipeline::audit::Part>::seconds(a); } };
const _: () = { fn f(x: dunlin_pipeline::audit::Plan) { match x { dunlin_pipeline::audit::Plan { samples: f0, batch: f1, steps: f2, seed: f3, layers: f4, version: f5 } => { let _: u32 = f0; let _: u32 = f1; let _: u64 = f2; let _: Option<u64> = f3; let _: u32 = f4; let _: String = f5; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::audit::Plan>() } };
const _: () = { fn f(a: &dunlin_pipeline::audit::Plan) { let _: u64 = <dunlin_pipeline::audit::Plan>::steps_an_epoch(a); } };
const _: () = { fn f(a: &dunlin_pipeline::audit::Plan) { let _: Option<dunlin_pipeline::Course> = <dunlin_pipeline::audit::Plan>::course(a); } };
const _: () = { fn f(x: dunlin_pipeline::audit::Proof) { match x { dunlin_pipeline::audit::Proof::NoSteps => { } dunlin_pipeline::audit::Proof::Holds { epochs: f0, samples_beyond: f1 } => { let _: u64 = f0; let _: u32 = f1; } dunlin_pipeline::audit::Proof::Broken { 0: f0 } => { let _: dunlin_pipeline::audit::Fault = f0; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug + std::fmt::Display>() { f::<dunlin_pipeline::audit::Proof>() } };
const _: () = { fn f(x: dunlin_pipeline::audit::Seconds) { match x { dunlin_pipeline::audit::Seconds { useful: f0, repeated: f1, migrating: f2, waiting: f3 } => { let _: f64 = f0; let _: f64 = f1; let _: f64 = f2; let _: f64 = f3; } } } };
const _: () = { fn f<T: Clone + Copy + Default + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::audit::Seconds>() } };
const _: () = { fn f(a: &dunlin_pipeline::audit::Seconds) { let _: [f64; 4] = <dunlin_pipeline::audit::Seconds>::each(a); } };
const _: () = { fn f(a: &dunlin_pipeline::audit::Seconds) { let _: f64 = <dunlin_pipeline::audit::Seconds>::sum(a); } };
const _: () = { fn f(x: dunlin_pipeline::audit::Span) { match x { dunlin_pipeline::audit::Span { from: f0, to: f1, on: f2 } => { let _: f64 = f0; let _: f64 = f1; let _: dunlin_pipeline::audit::Use = f2; } } } };
const _: () = { fn f<T: Clone + Copy + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::audit::Span>() } };
const _: () = { fn f(x: dunlin_pipeline::audit::Step) { match x { dunlin_pipeline::audit::Step { at: f0, step: f1, samples: f2, loss: f3 } => { let _: f64 = f0; let _: u64 = f1; let _: u32 = f2; let _: f64 = f3; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::audit::Step>() } };
const _: () = { fn f(x: dunlin_pipeline::audit::Use) { match x { dunlin_pipeline::audit::Use::Useful => { } dunlin_pipeline::audit::Use::Repeated => { } dunlin_pipeline::audit::Use::Migrating => { } dunlin_pipeline::audit::Use::Waiting => { } } } };
const _: () = { fn f<T: Clone + Copy + Send + Sync + serde::ser::Serialize + std::cmp::Eq + std::fmt::Debug>() { f::<dunlin_pipeline::audit::Use>() } };
const _: () = { fn f() { let _: &[dunlin_pipeline::audit::Use; 4] = &<dunlin_pipeline::audit::Use>::ALL; } };
const _: () = { fn f(a: &dunlin_pipeline::Setup, b: dunlin_pipeline::Planner, c: &mut dyn dunlin_pipeline::Network, d: &mut dyn dunlin_pipeline::Watch) { let _: dunlin_comm::Result<Option<u64>> = dunlin_pipeline::lead(a, b, c, d); } };
const _: () = { fn f(x: dunlin_pipeline::ledger::Event) { match x { dunlin_pipeline::ledger::Event::Begun { version: f0, samples: f1, batch: f2, lanes: f3, steps: f4, seed: f5, layers: f6, step: f7, run: f8 } => { let _: String = f0; let _: u32 = f1; let _: u32 = f2; let _: u32 = f3; let _: u64 = f4; let _: Option<u64> = f5; let _: u32 = f6; let _: u64 = f7; let _: u64 = f8; } dunlin_pipeline::ledger::Event::Came { worker: f0, host: f1, zone: f2, stays: f3 } => { let _: u64 = f0; let _: String = f1; let _: Option<String> = f2; let _: bool = f3; } dunlin_pipeline::ledger::Event::Noticed { worker: f0, within: f1 } => { let _: u64 = f0; let _: Option<f64> = f1; } dunlin_pipeline::ledger::Event::Gone { worker: f0, handed_over: f1, why: f2 } => { let _: u64 = f0; let _: bool = f1; let _: String = f2; } dunlin_pipeline::ledger::Event::Layout { view: f0, step: f1, pipelines: f2, stages: f3, workers: f4, why: f5, kept_lanes: f6, kept_seconds: f7, repeated_seconds: f8, paused_seconds: f9, moved_bytes: f10 } => { let _: u64 = f0; let _: u64 = f1; let _: u32 = f2; let _: u32 = f3; let _: Vec<u64> = f4; let _: String = f5; let _: u32 = f6; let _: f64 = f7; let _: f64 = f8; let _: f64 = f9; let _: u64 = f10; } dunlin_pipeline::ledger::Event::Step { step: f0, samples: f1, digest: f2, loss: f3, seconds: f4 } => { let _: u64 = f0; let _: u32 = f1; let _: String = f2; let _: f64 = f3; let _: f64 = f4; } dunlin_pipeline::ledger::Event::Surveyed { survey: f0 } => { let _: dunlin_pipeline::survey::Survey = f0; } dunlin_pipeline::ledger::Event::Wired { worker: f0, wire: f1 } => { let _: u64 = f0; let _: dunlin_pipeline::survey::Wire = f1; } dunlin_pipeline::ledger::Event::Priced { spot: f0, on_demand: f1 } => { let _: f64 = f0; let _: f64 = f1; } dunlin_pipeline::ledger::Event::Seen { before: f0, added: f1, removed: f2 } => { let _: u32 = f0; let _: u32 = f1; let _: u32 = f2; } dunlin_pipeline::ledger::Event::Measured { layout: f0, samples_per_second: f1, pause_seconds: f2 } => { let _: String = f0; let _: f64 = f1; let _: f64 = f2; } dunlin_pipeline::ledger::Event::Asked { machines: f0, from: f1, goal: f2 } => { let _: u32 = f0; let _: String = f1; let _: Option<dunlin_pipeline::ledger::Goal> = f2; } dunlin_pipeline::ledger::Event::Decided { machines: f0, from: f1, to: f2, why: f3 } => { let _: u32 = f0; let _: String = f1; let _: String = f2; let _: String = f3; } dunlin_pipeline::ledger::Event::Due { seconds: f0, chance: f1, more: f2 } => { let _: f64 = f0; let _: f64 = f1; let _: Option<u32> = f2; } dunlin_pipeline::ledger::Event::Released { worker: f0, host: f1, whole_host: f2, dollars_per_hour: f3 } => { let _: u64 = f0; let _: String = f1; let _: bool = f2; let _: f64 = f3; } dunlin_pipeline::ledger::Event::Wanted { stays: f0, zone: f1, dollars_per_hour: f2 } => { let _: bool = f0; let _: Option<String> = f1; let _: f64 = f2; } dunlin_pipeline::ledger::Event::Saved { step: f0, seconds: f1 } => { let _: u64 = f0; let _: f64 = f1; } dunlin_pipeline::ledger::Event::Remark { text: f0 } => { let _: String = f0; } dunlin_pipeline::ledger::Event::Ended { step: f0, reason: f1 } => { let _: u64 = f0; let _: String = f1; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::ledger::Event>() } };
const _: () = { fn f(a: &dunlin_pipeline::ledger::Event, b: impl std::ops::Fn(&u64) -> String) { let _: Option<String> = <dunlin_pipeline::ledger::Event>::words(a, b); } };
const _: () = { fn f(a: &dunlin_pipeline::ledger::Event) { let _: serde_json::value::Value = <dunlin_pipeline::ledger::Event>::told(a); } };
const _: () = { fn f() { let _: &&str = &dunlin_pipeline::ledger::FILE; } };
const _: () = { fn f(x: dunlin_pipeline::ledger::Goal) { match x { dunlin_pipeline::ledger::Goal { samples: f0, seconds: f1, stay: f2, prices: f3 } => { let _: f64 = f0; let _: f64 = f1; let _: u32 = f2; let _: Vec<f64> = f3; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::ledger::Goal>() } };
const _: () = { fn f() { let _: &&str = &dunlin_pipeline::ledger::HANDED_OVER; } };
const _: () = { fn f() { let _: &&str = &dunlin_pipeline::ledger::LEAD_LOST; } };
const _: () = { fn f(x: dunlin_pipeline::ledger::Ledger) { match x { dunlin_pipeline::ledger::Ledger { .. } => { } } } };
const _: () = { fn f<T: Send + Sync>() { f::<dunlin_pipeline::ledger::Ledger>() } };
const _: () = { fn f(a: &std::path::Path) { let _: dunlin_comm::Result<dunlin_pipeline::ledger::Ledger> = <dunlin_pipeline::ledger::Ledger>::open(a); } };
const _: () = { fn f(a: &mut dunlin_pipeline::ledger::Ledger, b: dunlin_pipeline::ledger::Event) { let _: dunlin_comm::Result<()> = <dunlin_pipeline::ledger::Ledger>::write(a, b); } };
const _: () = { fn f(a: &mut dunlin_pipeline::ledger::Ledger, b: &dunlin_pipeline::ledger::Line) { let _: dunlin_comm::Result<()> = <dunlin_pipeline::ledger::Ledger>::append(a, b); } };
const _: () = { fn f(x: dunlin_pipeline::ledger::Line) { match x { dunlin_pipeline::ledger::Line { at: f0, event: f1 } => { let _: f64 = f0; let _: dunlin_pipeline::ledger::Event = f1; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::ledger::Line>() } };
const _: () = { fn f(x: dunlin_pipeline::ledger::Read) { match x { dunlin_pipeline::ledger::Read { lines: f0, damaged: f1 } => { let _: Vec<dunlin_pipeline::ledger::Line> = f0; let _: Vec<usize> = f1; } } } };
const _: () = { fn f<T: Clone + Default + Send + Sync + std::fmt::Debug>() { f::<dunlin_pipeline::ledger::Read>() } };
const _: () = { fn f(a: &[dunlin_pipeline::ledger::Line]) { let _: u64 = dunlin_pipeline::ledger::last_worker(a); } };
const _: () = { fn f(a: &std::path::Path) { let _: dunlin_comm::Result<Option<dunlin_pipeline::ledger::Read>> = dunlin_pipeline::ledger::read(a); } };
const _: () = { fn f(a: usize, b: usize, c: usize) { let _: std::ops::Range<usize> = dunlin_pipeline::network::part(a, b, c); } };
const _: () = { fn f(a: &[u32]) { let _: u64 = dunlin_pipeline::order::digest(a); } };
const _: () = { fn f(a: Option<u64>, b: u64, c: u32) { let _: Vec<u32> = dunlin_pipeline::order::epoch(a, b, c); } };
const _: () = { fn f(a: &[Vec<f64>]) { let _: Vec<usize> = dunlin_pipeline::places::cheapest(a); } };
const _: () = { fn f(x: dunlin_pipeline::planner::Budget) { match x { dunlin_pipeline::planner::Budget { .. } => { } } } };
const _: () = { fn f<T: Send>() { f::<dunlin_pipeline::planner::Budget>() } };
const _: () = { fn f(a: Box<dyn dunlin_pipeline::planner::Prices>, b: u32, c: String) { let _: dunlin_pipeline::planner::Budget = <dunlin_pipeline::planner::Budget>::new(a, b, c); } };
const _: () = { fn f(a: dunlin_pipeline::planner::Budget, b: &[dunlin_pipeline::ledger::Line]) { let _: dunlin_pipeline::planner::Budget = <dunlin_pipeline::planner::Budget>::after(a, b); } };
const _: () = { struct S<T>(T); impl<Base: dunlin_pipeline::planner::Prices> dunlin_pipeline::planner::Prices for S<Base> where Self: Send {
    fn of(self: &Self, _: &dunlin_pipeline::Machine, _: f64) -> f64 { panic!() }
} };
const _: () = { struct S<T>(T); impl<Base: dunlin_pipeline::planner::Prices> dunlin_pipeline::planner::Prices for S<Base> where Self: Send {
    fn of(self: &Self, _: &dunlin_pipeline::Machine, _: f64) -> f64 { panic!() }
    fn renew(self: &mut Self) { panic!() }
    fn news(self: &mut Self) -> Option<String> { panic!() }
} };
const _: () = { fn f(a: &[dunlin_pipeline::ledger::Line]) { let _: dunlin_comm::Result<Vec<(&dunlin_pipeline::ledger::Line, dunlin_spot::Layout)>> = dunlin_pipeline::planner::replay(a); } };
const _: () = { fn f(a: &std::path::Path, b: &[u8]) { let _: dunlin_comm::Result<()> = dunlin_pipeline::replace(a, b); } };
const _: () = { fn f(x: dunlin_pipeline::survey::Survey) { match x { dunlin_pipeline::survey::Survey { name: f0, batch: f1, lanes: f2, hidden: f3, memory_gib: f4, interval_s: f5, stages: f6, layers: f7 } => { let _: String = f0; let _: u32 = f1; let _: u32 = f2; let _: u32 = f3; let _: f64 = f4; let _: f64 = f5; let _: Option<u32> = f6; let _: Vec<dunlin_pipeline::survey::Timed> = f7; } } } };
const _: () = { fn f<T: Clone + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::survey::Survey>() } };
const _: () = { fn f(x: dunlin_pipeline::survey::Timed) { match x { dunlin_pipeline::survey::Timed { name: f0, forward_ms: f1, backward_ms: f2, activation_mib: f3, parameters: f4, bytes: f5 } => { let _: String = f0; let _: f64 = f1; let _: f64 = f2; let _: f64 = f3; let _: f64 = f4; let _: f64 = f5; } } } };
const _: () = { fn f<T: Clone + Default + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::survey::Timed>() } };
const _: () = { fn f(x: dunlin_pipeline::survey::Wire) { match x { dunlin_pipeline::survey::Wire { latency_seconds: f0, bytes_per_second: f1 } => { let _: f64 = f0; let _: f64 = f1; } } } };
const _: () = { fn f<T: Clone + Copy + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::survey::Wire>() } };
const _: () = { fn f() { let _: &&str = &dunlin_pipeline::terms::PRICES; } };
const _: () = { fn f(x: dunlin_pipeline::terms::Terms) { match x { dunlin_pipeline::terms::Terms { started: f0, deadline: f1, prices: f2, on_demand: f3, on_demand_price: f4, name: f5 } => { let _: f64 = f0; let _: Option<f64> = f1; let _: Option<std::path::PathBuf> = f2; let _: u32 = f3; let _: Option<f64> = f4; let _: Option<String> = f5; } } } };
const _: () = { fn f<T: Clone + Default + Send + Sync + serde::ser::Serialize + std::fmt::Debug>() { f::<dunlin_pipeline::terms::Terms>() } };
const _: () = { fn f(a: &dunlin_pipeline::terms::Terms, b: &[dunlin_pipeline::ledger::Line]) { let _: Option<f64> = <dunlin_pipeline::terms::Terms>::due(a, b); } };
const _: () = { fn f(a: &dunlin_pipeline::terms::Terms, b: dunlin_pipeline::Planner, c: &str, d: Option<&std::path::Path>, e: &[dunlin_pipeline::ledger::Line]) { let _: dunlin_comm::Result<dunlin_pipeline::Adviser> = <dunlin_pipeline::terms::Terms>::adviser(a, b, c, d, e); } };
const _: () = { fn f(a: f64) { let _: dunlin_pipeline::ledger::Event = dunlin_pipeline::terms::verdict(a); } };
const _: () = { fn f(a: &dunlin_comm::Hosts, b: (dunlin_pipeline::Machine, u64), c: &mut dyn dunlin_pipeline::Network, d: &mut dyn dunlin_pipeline::Watch) { let _: dunlin_comm::Result<u8> = dunlin_pipeline::work(a, b, c, d); } };
