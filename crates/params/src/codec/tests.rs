use super::*;
use crate::rng::{Stream, stream};
use crate::table::TableSpec;
use dunlin_comm::collective::{Node, TreeReducer};

/// Returns a random, partly zero chunk of `count` elements in rows of `stride`.
fn random_chunk<T: Element>(rng: &mut Stream, count: usize, stride: usize) -> Vec<T> {
    let density = [0.0, 0.01, 0.3, 1.0][rng.below(4)];
    let (clustered, scale) = (rng.below(2) == 1, [1.0, 100.0, 30_000.0, 1e9][rng.below(4)]);
    let numbers = (0..count).map(|index| {
        let is_nonzero =
            if clustered { (index / stride) as f64 / 700.0 < density } else { rng.unit() < density };
        let number = (2.0 * rng.unit() - 1.0) * scale;
        T::from_f64(if is_nonzero { number } else { 0.0 })
    });
    numbers.collect()
}

fn random_geometry(seed: u64, rng: &mut Stream) -> Geometry {
    let element = [Type::F32, Type::F64, Type::I32][seed as usize % 3];
    Geometry::new(&TableSpec::new("t", 1 + rng.below(700), 1 + rng.below(90)).element(element))
}

fn dense<T: Element>(part: &Part, entry: &Entry, geometry: &[Geometry]) -> Vec<T> {
    let mut numbers = vec![T::from_i32(7); geometry[0].elements(entry.chunk as usize).len()];
    part.numbers::<T>(entry, geometry).unwrap().copy_to(&mut numbers);
    numbers
}

/// Covers every density, magnitude and element type.
#[test]
fn chunks_round_trip() {
    let mut seen_encodings = std::collections::BTreeSet::new();
    for seed in 0..300u64 {
        let mut rng = stream(seed, "codec-test", &[]);
        let geometry = [random_geometry(seed, &mut rng)];
        let table = geometry[0];
        with_type!(table.element, T => {
            let count = |chunk: usize| table.elements(chunk).len();
            let chunks: Vec<Vec<T>> =
                (0..table.chunks).map(|chunk| random_chunk(&mut rng, count(chunk), table.stride)).collect();
            let mut writer = Writer::new(&geometry, Buffer::new());
            chunks.iter().enumerate().for_each(|(chunk, numbers)| { writer.chunk(0, chunk, numbers); });
            let part = writer.finish();
            assert!(part.body.len() <= part.dense_bytes(&geometry) + 64, "seed {seed}: larger than dense");
            seen_encodings.extend(part.entries.iter().map(|entry| format!("{:?}", entry.encoding)));
            let mut message = Message::shared(&(), part.body.clone());
            let decoded = Part::received(&mut message, part.entries.clone(), &geometry).unwrap();
            for (entry, numbers) in decoded.entries.iter().zip(&chunks) {
                assert_eq!(dense::<T>(&decoded, entry, &geometry), *numbers, "seed {seed}");
                let mut sums = numbers.clone();
                decoded.numbers::<T>(entry, &geometry).unwrap().add_to(&mut sums);
                assert!(sums.iter().zip(numbers).all(|(sum, n)| *sum == n.plus(*n)), "seed {seed}: added to itself");
            }
        });
    }
    assert_eq!(seen_encodings.len(), 6, "every encoding was used: {seen_encodings:?}");
}

/// Summing parts chunk by chunk is bitwise identical to summing dense tables along the tree, for any grouping
/// of lanes.
#[test]
fn parts_add_up_along_the_tree() {
    for seed in 0..60u64 {
        let mut rng = stream(seed, "tree-test", &[]);
        let geometry = [random_geometry(seed, &mut rng)];
        let (table, lanes) = (geometry[0], 1 + rng.below(6));
        with_type!(table.element, T => {
            let mut parts = Vec::new();
            let mut reference = TreeReducer::new(lanes);
            for lane in 0..lanes {
                let mut writer = Writer::new(&geometry, Buffer::new());
                let mut flat = vec![T::from_i32(0); table.elements(table.chunks - 1).end];
                for chunk in (0..table.chunks).filter(|_| rng.below(3) > 0).collect::<Vec<_>>() {
                    let numbers = random_chunk::<T>(&mut rng, table.elements(chunk).len(), table.stride);
                    flat[table.elements(chunk)].copy_from_slice(&numbers);
                    writer.chunk(0, chunk, &numbers);
                }
                parts.push((Node::leaf(lane), writer.finish()));
                reference.push(Node::leaf(lane), flat, |left: &mut Vec<T>, right| {
                    left.iter_mut().zip(right).for_each(|(sum, n)| *sum = sum.plus(n));
                });
            }
            let expected = reference.into_parts().pop().unwrap().1;
            let split = rng.below(lanes + 1);
            let mut groups = sum_subtrees(parts[..split].to_vec(), lanes, &geometry, &mut Vec::new());
            groups.extend(sum_subtrees(parts[split..].to_vec(), lanes, &geometry, &mut Vec::new()));
            let mut writer = Writer::new(&geometry, Buffer::new());
            tree_sum(&groups, lanes, &geometry, &mut writer);
            let sum = writer.finish();
            let mut flat = vec![T::from_i32(0); expected.len()];
            for entry in &sum.entries {
                flat[table.elements(entry.chunk as usize)].copy_from_slice(&dense::<T>(&sum, entry, &geometry));
            }
            assert_eq!(flat, expected, "seed {seed}: {lanes} lanes split at {split}");
        });
    }
}

#[test]
fn pairs_decode_to_their_positions() {
    let geometry = [Geometry::new(&TableSpec::new("t", 10, 1))];
    let mut writer = Writer::new(&geometry, Buffer::new());
    writer.pairs(0, 0, &[2, 9], &[1.5f32, -2.0]);
    let part = writer.finish();
    let numbers = dense::<f32>(&part, &part.entries[0], &geometry);
    assert_eq!(numbers, [0.0, 0.0, 1.5, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, -2.0]);
}

/// A truncated body, a missing chunk or an out-of-range position is an error, never a panic.
#[test]
fn invalid_parts_are_rejected() {
    let geometry = [Geometry::new(&TableSpec::new("t", 40, 20))];
    let numbers: Vec<f32> =
        (0..40 * geometry[0].stride).map(|n| if n % 7 == 0 { n as f32 } else { 0.0 }).collect();
    let mut writer = Writer::new(&geometry, Buffer::new());
    assert_eq!(writer.chunk(0, 0, &numbers), Encoding::Pairs);
    let part = writer.finish();
    let receive = |body: Buffer, entries: Vec<Entry>| {
        Part::received(&mut Message::new(&(), body), entries, &geometry).map_err(|e| e.to_string())
    };
    let bytes = part.body.bytes();
    for length in 0..bytes.len() {
        let error = receive(Buffer::from(&bytes[..length]), part.entries.clone());
        assert!(error.unwrap_err().contains("truncated or invalid"), "{length} of {} bytes", bytes.len());
    }
    let entry = part.entries[0];
    let rejection = |entry: Entry| receive((*part.body).clone(), vec![entry]).unwrap_err();
    assert!(rejection(Entry { chunk: 9, ..entry }).contains("chunk 9 of table 0: no such chunk"));
    assert!(rejection(Entry { table: 1, ..entry }).contains("no such chunk"));
    assert!(rejection(Entry { offset: u32::MAX, ..entry }).contains("truncated or invalid"));
    assert!(
        rejection(Entry { encoding: Encoding::Narrow8, ..entry }).contains("truncated or invalid"),
        "not an integer table"
    );
    let duplicate_error = receive((*part.body).clone(), vec![entry, entry]).unwrap_err();
    assert!(duplicate_error.contains("ascending order"), "{duplicate_error}");
    let mut writer = Writer::new(&geometry, Buffer::new());
    writer.pairs(0, 0, &[40 * geometry[0].stride as u16], &[1.0f32]);
    let out_of_range = writer.finish();
    assert!(
        receive((*out_of_range.body).clone(), out_of_range.entries.clone()).is_err(),
        "a position past the end"
    );
}

/// Random bytes and entries never cause a panic.
#[test]
fn random_bytes_never_cause_a_panic() {
    for seed in 0..3000u64 {
        let mut rng = stream(seed, "bytes-test", &[]);
        let geometry = [random_geometry(seed, &mut rng)];
        let bytes: Vec<u8> =
            (0..rng.below(4000)).map(|_| if rng.below(3) == 0 { rng.below(256) as u8 } else { 0 }).collect();
        let encoding = [
            Encoding::Dense,
            Encoding::Rows,
            Encoding::Pairs,
            Encoding::Pairs8,
            Encoding::Narrow8,
            Encoding::Narrow16,
            Encoding::Packed([Format::Bf16, Format::F16, Format::F32][rng.below(3)], Layout::Dense),
            Encoding::Packed(Format::Bf16, Layout::Rows),
            Encoding::Packed(Format::F16, Layout::Pairs),
        ][rng.below(9)];
        let entry =
            Entry { table: 0, chunk: rng.below(3) as u32, offset: 8 * rng.below(100) as u32, encoding };
        let received =
            Part::received(&mut Message::new(&(), Buffer::from(&bytes[..])), vec![entry], &geometry);
        if let Ok(part) = received {
            let mut writer = Writer::new(&geometry, Buffer::new());
            tree_sum(&[(Node::leaf(0), part.clone()), (Node::leaf(1), part)], 2, &geometry, &mut writer);
            assert_eq!(writer.finish().entries.len(), 1, "seed {seed}");
        }
    }
}

/// Quantized values use half the bytes and arrive unchanged. Values that do not fit 16 bits are sent
/// unpacked.
#[test]
fn packed_parts_round_trip() {
    let mut seen_encodings = std::collections::BTreeSet::new();
    for seed in 0..300u64 {
        let mut rng = stream(seed, "packed-test", &[]);
        let table = random_geometry(seed, &mut rng);
        let (geometry, format) = ([table], [Format::Bf16, Format::F16][rng.below(2)]);
        with_type!(table.element, T => {
            let is_quantized = rng.below(4) > 0 && T::TYPE == Type::F32;
            let round = |number: T| match is_quantized {
                true => T::from_f64(f64::from(format.round(number.to_f64() as f32))),
                false => number,
            };
            let chunks: Vec<Vec<T>> = (0..table.chunks)
                .map(|chunk| random_chunk(&mut rng, table.elements(chunk).len(), table.stride))
                .map(|numbers: Vec<T>| numbers.into_iter().map(round).collect())
                .collect();
            let mut writer = Writer::new(&geometry, Buffer::new());
            chunks.iter().enumerate().for_each(|(chunk, numbers)| { writer.chunk(0, chunk, numbers); });
            let part = writer.finish();
            let unpacked_bytes = part.body.len();
            let is_dense = part.entries.iter().all(|entry| entry.encoding == Encoding::Dense);
            let packed = part.packed(&[if T::TYPE == Type::F32 { format } else { Format::F32 }], &geometry);
            assert!(!(is_quantized && is_dense) || packed.body.len() <= unpacked_bytes / 2 + 8 * table.chunks, "seed {seed}: half");
            seen_encodings.extend(packed.entries.iter().map(|entry| format!("{:?}", entry.encoding)));
            let bytes = packed.body.clone();
            let decoded = Part::received(&mut Message::shared(&(), bytes.clone()), packed.entries.clone(), &geometry);
            let decoded = decoded.unwrap();
            for (entry, numbers) in decoded.entries.iter().zip(&chunks) {
                assert_eq!(dense::<T>(&decoded, entry, &geometry), *numbers, "seed {seed}");
            }
            let truncated = Buffer::from(&bytes.bytes()[..bytes.len().saturating_sub(1)]);
            let truncated = Part::received(&mut Message::new(&(), truncated), packed.entries.clone(), &geometry);
            assert!(bytes.is_empty() || truncated.is_err(), "seed {seed}: truncated");
        });
    }
    for layout in ["Dense", "Rows", "Pairs"] {
        for format in ["Bf16", "F16"] {
            assert!(
                seen_encodings.contains(&format!("Packed({format}, {layout})")),
                "{layout}, {format}: {seen_encodings:?}"
            );
        }
    }
}
