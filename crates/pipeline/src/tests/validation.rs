//! Workers whose program or parameters differ from the leader's.

use super::*;

pub(super) fn rejections(world: &World) -> usize {
    let is_rejection =
        |event: &&Event| matches!(event, Event::Remark { text } if text.starts_with("rejected"));
    world.events.iter().filter(is_rejection).count()
}

#[test]
fn mismatched_and_diverged_workers_do_not_affect_the_result() {
    let (expected, reference) = train_alone();
    for seed in 0..60 {
        let (mut stream, stages) = (stream(seed, "diverged", &[]), 1 + seed as u32 % 3);
        let mut world = World::new(spec(), seed, None);
        (world.node, world.full_replica) =
            start_leader(&spec(), (seed, Some(stages)), Some(6), &world.checkpoint, 0);
        (0..6).for_each(|_| world.join());
        world.join_with(Buffer::from(&b"another script"[..]));
        world.workers.get_mut("w2").unwrap().1.diverges_at = Some(seed % 9);
        while !world.node.is_finished() {
            assert!(world.now < 200.0, "seed {seed} does not finish: {}", world.describe());
            world.advance(&mut stream);
        }
        world.check_digests();
        assert!(world.full_replica.bits() == expected && world.losses() == reference.losses(), "seed {seed}");
        assert_eq!(rejections(&world), 2, "seed {seed}");
        assert!(!world.workers.contains_key("w2") && !world.workers.contains_key("w7"), "seed {seed}");
    }
}
