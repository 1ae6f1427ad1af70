//! `lenet`, a network for small images (LeCun et al. 1998, with 20, 50 and 500 as in Caffe's example): twice windows of 5 x 5 pixels and the
//! largest of every 2 x 2, then two dense layers.

use crate::details::setting;
use crate::network::convolution::{Convolution, Image};
use crate::network::dense::Dense;
use crate::network::details::{about, before_training};
use crate::network::layers::Layer;
use crate::network::pool::Pool;
use crate::network::settings::{self, Config, Training, text};
use crate::network::{Architecture, Network};
use dunlin::algorithm::metadata::{ModelInfo, Setting};
use dunlin::{Error, Result};
use serde::{Deserialize, Serialize};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model::<LeNet>();

/// The model.
pub(crate) type LeNet = Network<Layers>;

/// What is its own.
pub(crate) struct Layers;

/// Settings that other networks have not.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Own {
    /// Height and width of the images, and their colours if these are several: `28x28` or `32x32x3`. Default `auto`: square ones.
    #[serde(deserialize_with = "text")]
    pub(crate) image: String,
}

impl settings::Own for Own {
    const SHARED_FROM: Option<usize> = Some(5000);
}

impl Default for Own {
    fn default() -> Own {
        Own { image: "auto".into() }
    }
}

/// Side of the windows.
const SIDE: usize = 5;
/// The smallest image of which something is left in the end.
const LEAST: usize = 16;

/// The image that `text` says, for rows of `columns` numbers.
fn image(text: &str, columns: usize) -> Result<Image> {
    let wrong = |what: String| Err(Error::Usage(format!("lenet: image = {text}; {what}")));
    let found = if text == "auto" {
        let square = |channels: usize| {
            let side = (columns / channels).isqrt();
            (side * side * channels == columns).then_some(Image { channels, height: side, width: side })
        };
        match square(1).or(square(3)) {
            Some(image) => image,
            None => {
                return wrong(format!(
                    "the rows have {columns} numbers, which make no square; say height and width, such as image=28x28"
                ));
            }
        }
    } else {
        let sizes: Option<Vec<usize>> = text.split('x').map(|size| size.trim().parse().ok()).collect();
        match sizes.as_deref() {
            Some([height, width]) => Image { channels: 1, height: *height, width: *width },
            Some([height, width, channels]) => Image { channels: *channels, height: *height, width: *width },
            _ => {
                return wrong(
                    "allowed: auto, height x width or height x width x colours, such as 28x28".into(),
                );
            }
        }
    };
    let numbers =
        [found.height, found.width].iter().try_fold(found.channels, |all, size| all.checked_mul(*size));
    if numbers != Some(columns) {
        return wrong(format!("that makes other images than rows of {columns} numbers"));
    }
    match found.height.min(found.width) {
        LEAST.. => Ok(found),
        _ => wrong(format!(
            "the images have {} x {} pixels; at least {LEAST} x {LEAST} are needed, and mlp takes any",
            found.height, found.width
        )),
    }
}

const SETTINGS: &[Setting] = &before_training(setting(
    "image",
    "auto, HxW or HxWxC",
    "height, width and colours of the images, whose colours come one after the other; auto: square ones",
));

impl Architecture for Layers {
    const ABOUT: &'static ModelInfo = &ModelInfo {
        settings: SETTINGS,
        epochs: 10,
        example: "dunlin train lenet --train 'synth:softmax?n=2000&columns=256&classes=4' --epochs 2",
        ..about("lenet", "convolutional network for small images, 20-50-500, by stochastic gradients")
    };
    type Config = Config<Own>;
    const IS_IMAGE: bool = true;

    fn training(config: &Config<Own>) -> &Training {
        &config.training
    }

    fn layers(config: &Config<Own>, columns: usize, classes: usize) -> Result<Vec<Box<dyn Layer>>> {
        let first = Convolution { from: image(&config.own.image, columns)?, outputs: 20, side: SIDE };
        let first_pool = Pool { from: first.to() };
        let second = Convolution { from: first_pool.to(), outputs: 50, side: SIDE };
        let second_pool = Pool { from: second.to() };
        let inputs = second_pool.to().len();
        Ok(vec![
            Box::new(first),
            Box::new(first_pool),
            Box::new(second),
            Box::new(second_pool),
            Box::new(Dense { inputs, outputs: 500, rectified: true }),
            Box::new(Dense { inputs: 500, outputs: classes, rectified: false }),
        ])
    }
}
