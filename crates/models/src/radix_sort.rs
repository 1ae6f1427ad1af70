//! Sorting by integer keys in a narrow range, such as the items of a row block.

/// The number of entries below which comparisons are faster than counting.
const MIN_RADIX_LEN: usize = 128;

/// Sorts `indices` by their `keys`. Indices with equal keys keep their order.
pub(crate) fn sort_indices(indices: &mut [u32], keys: &[u32]) {
    if indices.len() < MIN_RADIX_LEN {
        return indices.sort_by_key(|index| keys[*index as usize]);
    }
    let mut entries: Vec<[u32; 2]> = indices.iter().map(|index| [keys[*index as usize], *index]).collect();
    let (min, max) =
        entries.iter().fold((u32::MAX, 0), |(min, max), [key, _]| (min.min(*key), max.max(*key)));
    let mut sorted = vec![[0; 2]; entries.len()];
    for shift in (0..u32::BITS - (max - min).leading_zeros()).step_by(8) {
        let digit = |[key, _]: &[u32; 2]| usize::from(((key - min) >> shift) as u8);
        let (mut next, mut end) = ([0usize; 256], 0);
        entries.iter().for_each(|entry| next[digit(entry)] += 1);
        for slot in &mut next {
            (*slot, end) = (end, end + *slot);
        }
        for entry in &entries {
            let position = &mut next[digit(entry)];
            sorted[*position] = *entry;
            *position += 1;
        }
        std::mem::swap(&mut entries, &mut sorted);
    }
    indices.iter_mut().zip(entries).for_each(|(index, [_, sorted])| *index = sorted);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_matches_the_standard_stable_sort() {
        let mut rng = dunlin::rng::stream(1, "radix sort", &[]);
        for _ in 0..300 {
            let (length, base, shift) = (rng.below(600), rng.next() as u32, rng.below(33));
            let keys: Vec<u32> =
                (0..length).map(|_| base.wrapping_add((rng.next() >> 32 >> shift) as u32)).collect();
            let mut indices: Vec<u32> = (0..length as u32).rev().collect();
            let mut expected = indices.clone();
            expected.sort_by_key(|index| keys[*index as usize]);
            sort_indices(&mut indices, &keys);
            assert_eq!(indices, expected);
        }
    }
}
