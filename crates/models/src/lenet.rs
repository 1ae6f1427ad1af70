//! `lenet`, a convolutional network for small images (LeCun et al. 1998).
//!
//! Two 5 x 5 convolutions, each followed by 2 x 2 max pooling, feed two dense layers. The widths 20, 50
//! and 500 follow Caffe's example.

use crate::details::setting;
use crate::nn::convolution::{Convolution, ImageShape};
use crate::nn::dense::Dense;
use crate::nn::details::{base_model_info, with_training_settings};
use crate::nn::layers::Layer;
use crate::nn::pool::MaxPool2d;
use crate::nn::settings::{self, Config, TrainingConfig, deserialize_text};
use crate::nn::{Architecture, Network};
use dunlin::algorithm::metadata::{ModelInfo, Setting};
use dunlin::{Error, Result};
use serde::{Deserialize, Serialize};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model::<LeNet>();

/// The `lenet` model, which is a [`Network`] with the layers of [`LeNetArchitecture`].
pub(crate) type LeNet = Network<LeNetArchitecture>;

/// The architecture of `lenet`.
pub(crate) struct LeNetArchitecture;

/// The settings specific to `lenet`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ModelSettings {
    /// Image height, width and optional channel count, such as `28x28` or `32x32x3`. Default `auto`: square
    /// images.
    #[serde(deserialize_with = "deserialize_text")]
    pub(crate) image: String,
}

impl settings::ModelSettings for ModelSettings {
    const MIN_PARALLEL_ROWS: Option<usize> = Some(5000);
    const SCALES_RATE: bool = false;
}

impl Default for ModelSettings {
    fn default() -> ModelSettings {
        ModelSettings { image: "auto".into() }
    }
}

/// The side length of the convolution kernels.
const KERNEL_SIZE: usize = 5;
/// The smallest image side that leaves any output after both pooling layers.
const MIN_IMAGE_SIDE: usize = 16;

/// Parses the `image` setting and checks it against rows of `columns` values.
fn parse_image_shape(text: &str, columns: usize) -> Result<ImageShape> {
    let invalid = |reason: String| Err(Error::Usage(format!("lenet: image = {text}; {reason}")));
    let image_shape = if text == "auto" {
        let square_shape = |channels: usize| {
            let side = (columns / channels).isqrt();
            (side * side * channels == columns).then_some(ImageShape { channels, height: side, width: side })
        };
        match square_shape(1).or(square_shape(3)) {
            Some(image) => image,
            None => {
                return invalid(format!(
                    "rows of {columns} values do not form a square image; specify the height and width, \
                     such as image=28x28"
                ));
            }
        }
    } else {
        let sizes: Option<Vec<usize>> = text.split('x').map(|size| size.trim().parse().ok()).collect();
        match sizes.as_deref() {
            Some([height, width]) => ImageShape { channels: 1, height: *height, width: *width },
            Some([height, width, channels]) => {
                ImageShape { channels: *channels, height: *height, width: *width }
            }
            _ => {
                return invalid(
                    "allowed: auto, height x width or height x width x channels, such as 28x28".into(),
                );
            }
        }
    };
    let value_count = [image_shape.height, image_shape.width]
        .iter()
        .try_fold(image_shape.channels, |product, size| product.checked_mul(*size));
    if value_count != Some(columns) {
        return invalid(format!("this size does not match rows of {columns} values"));
    }
    match image_shape.height.min(image_shape.width) {
        MIN_IMAGE_SIDE.. => Ok(image_shape),
        _ => invalid(format!(
            "the images have {} x {} pixels; at least {MIN_IMAGE_SIDE} x {MIN_IMAGE_SIDE} are required (use mlp for \
             smaller ones)",
            image_shape.height, image_shape.width
        )),
    }
}

const SETTINGS: &[Setting] = &with_training_settings(setting(
    "image",
    "auto, HxW or HxWxC",
    "height, width and channels of the images, stored channel by channel; auto: square images",
));

impl Architecture for LeNetArchitecture {
    const ABOUT: &'static ModelInfo = &ModelInfo {
        settings: SETTINGS,
        epochs: 10,
        example: "dunlin train lenet --train 'synth:softmax?n=2000&columns=256&classes=4' --epochs 2",
        ..base_model_info(
            "lenet",
            "convolutional network for small images, 20-50-500, by stochastic gradients",
        )
    };
    type Config = Config<ModelSettings>;
    const IS_IMAGE: bool = true;

    fn training(config: &Config<ModelSettings>) -> &TrainingConfig {
        &config.training
    }

    fn layers(config: &Config<ModelSettings>, columns: usize, classes: usize) -> Result<Vec<Box<dyn Layer>>> {
        let first = Convolution {
            input_shape: parse_image_shape(&config.model.image, columns)?,
            outputs: 20,
            kernel_size: KERNEL_SIZE,
        };
        let first_pool = MaxPool2d { input_shape: first.output_shape() };
        let second =
            Convolution { input_shape: first_pool.output_shape(), outputs: 50, kernel_size: KERNEL_SIZE };
        let second_pool = MaxPool2d { input_shape: second.output_shape() };
        let inputs = second_pool.output_shape().len();
        Ok(vec![
            Box::new(first),
            Box::new(first_pool),
            Box::new(second),
            Box::new(second_pool),
            Box::new(Dense { inputs, outputs: 500, relu: true }),
            Box::new(Dense { inputs: 500, outputs: classes, relu: false }),
        ])
    }
}
