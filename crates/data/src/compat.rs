//! Hidden aliases that keep the names of earlier releases compiling.

#[doc(hidden)]
pub use crate::{
    BlockStore as Store, ChunkLocation as Piece, ClassIndex as ByClass, DetectedFormat as Understood,
    ScaleSensitivity as Units, SpillTarget as Shelf, WeightedLabels as Weighted, describe_data as told,
    extract_columns as join_columns, pair_rows as pair, partition_by_weight as cut,
    partition_columns as cut_columns, read_with_notes as read_noting, shuffle_on_disk as mix_on_disk,
    shuffle_rows as mix, source_files as files_of, to_relative_path as below,
};
