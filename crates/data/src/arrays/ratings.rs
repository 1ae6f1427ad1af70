//! Datasets built from arrays of users, items and ratings.

use crate::ratings::from_indexed;
use crate::{Data, Names, Ratings, ReadOptions, Reader, UNKNOWN};
use dunlin_error::{Error, Result};

impl Data {
    /// Builds a dataset from ratings whose users and items are indices into the rows and columns of `names`.
    ///
    /// For test data, pass `training_data`. `names` is then ignored, and [`UNKNOWN`] marks a user or item not
    /// seen in training.
    ///
    /// # Errors
    /// Returns [`Error::Data`] with the index of an invalid rating.
    ///
    /// # Examples
    /// ```
    /// use dunlin_data::{Data, Names, Ratings, ReadOptions};
    /// let names = |words: &[&str]| words.iter().map(|word| word.to_string()).collect();
    /// let names = Names { rows: names(&["ann", "bo"]), columns: names(&["tea", "ink"]), ..Names::default() };
    /// let ratings = Ratings { users: vec![1, 0, 1], items: vec![0, 1, 1], ratings: vec![5.0, 3.0, 1.0] };
    /// let data = Data::from_ratings(ratings, names, &ReadOptions::default(), None)?;
    /// assert_eq!((data.shape.rows, data.shape.columns, data.shape.mean_target), (2, 2, 3.0));
    /// # Ok::<(), dunlin_error::Error>(())
    /// ```
    pub fn from_ratings(
        ratings: Ratings,
        names: Names,
        options: &ReadOptions,
        training_data: Option<&Data>,
    ) -> Result<Data> {
        let Ratings { users, items, ratings: values } = &ratings;
        if users.len() != values.len() || items.len() != values.len() {
            let (users, items, values) = (users.len(), items.len(), values.len());
            return Err(Error::Data(format!(
                "{users} users, {items} items and {values} ratings; the three arrays must have the same \
                 length"
            )));
        }
        if values.is_empty() {
            return Err(Error::Data("there are no ratings".into()));
        }
        let indexed_names = training_data.map_or(&names, |data| &data.names);
        let (rows, columns) = (indexed_names.rows.len(), indexed_names.columns.len());
        let is_known =
            |id: u32, count: usize| (id as usize) < count || (id == UNKNOWN && training_data.is_some());
        for (index, value) in values.iter().enumerate() {
            let (user, item) = (users[index], items[index]);
            if !is_known(user, rows) || !is_known(item, columns) {
                return Err(Error::Data(format!(
                    "rating {index}: user {user} and item {item}; there are {rows} users and {columns} items, numbered from 0"
                )));
            }
            if !value.is_finite() {
                return Err(Error::Data(format!("rating {index}: {value}; expected a finite number")));
            }
        }
        from_indexed(ratings, names, Reader::with_training_data(options, training_data))
    }
}
