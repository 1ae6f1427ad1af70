//! An array that consists of several slices, so that an all-reduce needs no contiguous copy of them.

use std::ops::Range;

/// The input and the output of [`Comm::all_reduce_segments`](crate::Comm::all_reduce_segments). Ranks must agree on the
/// total length, but not on the boundaries between the segments.
#[non_exhaustive]
pub struct SegmentedArray<'a, T> {
    segments: Vec<Segment<'a, T>>,
}

struct Segment<'a, T> {
    /// The position in the array.
    range: Range<usize>,
    input: Option<&'a [T]>,
    output: &'a mut [T],
}

impl<T> Segment<'_, T> {
    /// Returns the common part of this segment and `range`, as positions in each of them.
    fn intersect(&self, range: &Range<usize>) -> (Range<usize>, Range<usize>) {
        let (start, end) = (self.range.start.max(range.start), self.range.end.min(range.end));
        (start - self.range.start..end - self.range.start, start - range.start..end - range.start)
    }
}

impl<'a, T: Copy> SegmentedArray<'a, T> {
    /// Concatenates pairs of an input and an output. An output without an input is reduced in place.
    ///
    /// Returns `None` if the lengths within a pair differ.
    pub fn new(pairs: impl IntoIterator<Item = (Option<&'a [T]>, &'a mut [T])>) -> Option<Self> {
        let mut array = SegmentedArray { segments: Vec::new() };
        for (input, output) in pairs {
            if input.is_some_and(|input| input.len() != output.len()) {
                return None;
            }
            array.segments.push(Segment { range: array.len()..array.len() + output.len(), input, output });
        }
        Some(array)
    }

    pub(super) fn in_place(values: &'a mut [T]) -> Self {
        SegmentedArray { segments: vec![Segment { range: 0..values.len(), input: None, output: values }] }
    }

    pub(super) fn len(&self) -> usize {
        self.segments.last().map_or(0, |segment| segment.range.end)
    }

    /// Returns a `range` of the input, if it lies within one segment.
    pub(super) fn input(&self, range: &Range<usize>) -> Option<&[T]> {
        let [segment] = &self.segments[self.segments_in(range)] else { return None };
        Some(&segment.input.unwrap_or(segment.output)[segment.intersect(range).0])
    }

    /// Returns a `range` of the output, if it lies within one segment.
    pub(super) fn output(&mut self, range: &Range<usize>) -> Option<&mut [T]> {
        let indices = self.segments_in(range);
        let [segment] = &mut self.segments[indices] else { return None };
        let (part, _) = segment.intersect(range);
        Some(&mut segment.output[part])
    }

    /// Fills `values` with the input from position `start` on.
    pub(super) fn read(&self, start: usize, values: &mut [T]) {
        let range = start..start + values.len();
        for segment in &self.segments[self.segments_in(&range)] {
            let (source, target) = segment.intersect(&range);
            values[target].copy_from_slice(&segment.input.unwrap_or(segment.output)[source]);
        }
    }

    /// Copies `values` to the output from position `start` on.
    pub(super) fn write(&mut self, start: usize, values: &[T]) {
        let range = start..start + values.len();
        let indices = self.segments_in(&range);
        for segment in &mut self.segments[indices] {
            let (target, source) = segment.intersect(&range);
            segment.output[target].copy_from_slice(&values[source]);
        }
    }

    fn segments_in(&self, range: &Range<usize>) -> Range<usize> {
        let first = self.segments.partition_point(|segment| segment.range.end <= range.start);
        first..first + self.segments[first..].partition_point(|segment| segment.range.start < range.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_range_matches_the_concatenation() {
        for (start, end) in (0..=5).flat_map(|end| (0..=end).map(move |start| (start, end))) {
            let (mut first, mut last) = ([1, 2], [0; 3]);
            let pairs = [(None, &mut first[..]), (None, &mut []), (Some(&[3, 4, 5][..]), &mut last)];
            let (mut array, mut values) = (SegmentedArray::new(pairs).unwrap(), vec![0; end - start]);
            array.read(start, &mut values);
            assert_eq!(values, [1, 2, 3, 4, 5][start..end]);

            let (written, mut expected) = (&[6, 7, 8, 9, 10][start..end], [1, 2, 0, 0, 0]);
            array.write(start, written);
            expected[start..end].copy_from_slice(written);
            assert_eq!([&first[..], &last].concat(), expected);
        }
    }

    #[test]
    fn an_input_must_be_as_long_as_its_output() {
        assert!(SegmentedArray::new([(Some(&[1, 2][..]), &mut [0][..])]).is_none());
    }
}
