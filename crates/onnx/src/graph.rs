//! A builder for ONNX graphs.

use crate::matrix::Matrix;
use crate::proto::{
    Attribute, AttributeType, DataType, Dimension, GraphProto, MetadataEntry, ModelProto, NodeProto,
    OperatorSetId, TensorProto, TensorShape, TensorType, TypeProto, ValueInfo,
};

const IR_VERSION: i64 = 7;
const ML_DOMAIN: &str = "ai.onnx.ml";
/// The version of the operator set of each domain. Old versions run on the most runtimes.
const OPSETS: [(&str, i64); 2] = [("", 13), (ML_DOMAIN, 2)];

/// The name of a tensor in a graph.
#[derive(Clone, Debug)]
pub(crate) struct Value(String);

/// A graph under construction. The first dimension of every input and output is the number of rows.
#[derive(Default)]
pub(crate) struct Graph {
    proto: GraphProto,
    metadata: Vec<MetadataEntry>,
}

pub(crate) fn int(name: &str, value: i64) -> Attribute {
    Attribute { int: Some(value), ..attribute(name, AttributeType::Int) }
}

pub(crate) fn ints(name: &str, ints: Vec<i64>) -> Attribute {
    Attribute { ints, ..attribute(name, AttributeType::Ints) }
}

fn attribute(name: &str, attribute_type: AttributeType) -> Attribute {
    Attribute { name: name.into(), attribute_type: attribute_type as i32, ..Attribute::default() }
}

fn value_info(name: &str, data_type: DataType, row_shape: &[usize]) -> ValueInfo {
    let rows = Dimension { dim_value: None, dim_param: Some("rows".into()) };
    let fixed = row_shape.iter().map(|size| Dimension { dim_value: Some(*size as i64), dim_param: None });
    let shape = TensorShape { dim: std::iter::once(rows).chain(fixed).collect() };
    let tensor_type = TensorType { elem_type: data_type as i32, shape };
    ValueInfo { name: name.into(), value_type: TypeProto { tensor_type } }
}

impl Graph {
    pub(crate) fn input(&mut self, name: &str, data_type: DataType, row_shape: &[usize]) -> Value {
        self.proto.input.push(value_info(name, data_type, row_shape));
        Value(name.into())
    }

    pub(crate) fn output(&mut self, name: &str, value: &Value, data_type: DataType, row_shape: &[usize]) {
        self.proto.node.push(NodeProto {
            input: vec![value.0.clone()],
            output: vec![name.into()],
            op_type: "Identity".into(),
            ..NodeProto::default()
        });
        self.proto.output.push(value_info(name, data_type, row_shape));
    }

    /// Stores `names` as a JSON list in the metadata of the model.
    pub(crate) fn add_metadata(&mut self, key: &str, names: Vec<String>) {
        self.metadata
            .push(MetadataEntry { key: key.into(), value: serde_json::Value::from(names).to_string() });
    }

    pub(crate) fn op(&mut self, op_type: &str, inputs: &[&Value]) -> Value {
        self.op_with(op_type, inputs, Vec::new())
    }

    pub(crate) fn op_with(&mut self, op_type: &str, inputs: &[&Value], attribute: Vec<Attribute>) -> Value {
        let name = format!("{op_type}_{}", self.proto.node.len());
        self.proto.node.push(NodeProto {
            input: inputs.iter().map(|input| input.0.clone()).collect(),
            output: vec![name.clone()],
            name: name.clone(),
            op_type: op_type.into(),
            attribute,
            domain: if op_type == "LabelEncoder" { ML_DOMAIN } else { "" }.into(),
        });
        Value(name)
    }

    /// Applies a binary operator to `value` and a constant that is broadcast over the rows.
    pub(crate) fn op_with_row(
        &mut self,
        op_type: &str,
        value: &Value,
        data_type: DataType,
        row: &[f64],
    ) -> Value {
        let row = self.numbers(data_type, &[row.len()], row);
        self.op(op_type, &[value, &row])
    }

    pub(crate) fn cast(&mut self, value: &Value, from: DataType, to: DataType) -> Value {
        if from == to { value.clone() } else { self.op_with("Cast", &[value], vec![int("to", to as i64)]) }
    }

    /// Maps each string to its index in `entries`, or to `default` if it is not listed.
    pub(crate) fn look_up(&mut self, value: &Value, entries: &[(String, usize)], default: usize) -> Value {
        let (strings, indices) = entries.iter().map(|(key, index)| (key.clone(), *index as i64)).unzip();
        let attributes = vec![
            Attribute { strings, ..attribute("keys_strings", AttributeType::Strings) },
            ints("values_int64s", indices),
            int("default_int64", default as i64),
        ];
        self.op_with("LabelEncoder", &[value], attributes)
    }

    /// Returns the `Float` matrix `value`, and makes inference fail with `message` if it has a NaN or an infinity. ONNX
    /// has no assertions, but an index out of bounds is an error, which runtimes report with the name of the node.
    pub(crate) fn require_finite(&mut self, value: &Value, message: &str) -> Value {
        let zeros_or_nans = self.op("Sub", &[value, value]);
        let sums = self.row_sums(&zeros_or_nans);
        let is_invalid = self.op("IsNaN", &[&sums]);
        let indices = self.op_with("Cast", &[&is_invalid], vec![int("to", DataType::Int64 as i64)]);
        let zero = self.numbers(DataType::Float, &[1], &[0.0]);
        let zeros = self.op("Gather", &[&zero, &indices]);
        if let Some(gather) = self.proto.node.last_mut() {
            gather.name = message.into();
        }
        self.op("Add", &[value, &zeros])
    }

    /// Sums each row of a matrix into a matrix of one column.
    pub(crate) fn row_sums(&mut self, value: &Value) -> Value {
        let axes = self.integers(&[1], &[1]);
        self.op("ReduceSum", &[value, &axes])
    }

    /// Adds a constant of the type `Float` or `Double`.
    pub(crate) fn numbers(&mut self, data_type: DataType, shape: &[usize], values: &[f64]) -> Value {
        let raw_data = match data_type {
            DataType::Double => values.iter().flat_map(|value| value.to_le_bytes()).collect(),
            _ => values.iter().flat_map(|value| (*value as f32).to_le_bytes()).collect(),
        };
        self.constant(data_type, shape, TensorProto { raw_data, ..TensorProto::default() })
    }

    pub(crate) fn matrix(&mut self, data_type: DataType, matrix: &Matrix) -> Value {
        self.numbers(data_type, &[matrix.rows(), matrix.width], &matrix.values)
    }

    pub(crate) fn integers(&mut self, shape: &[usize], values: &[i64]) -> Value {
        let raw_data = values.iter().flat_map(|value| value.to_le_bytes()).collect();
        self.constant(DataType::Int64, shape, TensorProto { raw_data, ..TensorProto::default() })
    }

    pub(crate) fn strings(&mut self, values: &[String]) -> Value {
        let tensor = TensorProto { string_data: values.to_vec(), ..TensorProto::default() };
        self.constant(DataType::String, &[values.len()], tensor)
    }

    fn constant(&mut self, data_type: DataType, shape: &[usize], tensor: TensorProto) -> Value {
        let name = format!("constant_{}", self.proto.initializer.len());
        let dims = shape.iter().map(|size| *size as i64).collect();
        self.proto.initializer.push(TensorProto {
            name: name.clone(),
            data_type: data_type as i32,
            dims,
            ..tensor
        });
        Value(name)
    }

    pub(crate) fn into_model(self, name: &str) -> ModelProto {
        let is_used = |(domain, _): &&(&str, i64)| self.proto.node.iter().any(|node| node.domain == *domain);
        let import =
            |(domain, version): &(&str, i64)| OperatorSetId { domain: domain.to_string(), version: *version };
        ModelProto {
            ir_version: IR_VERSION,
            producer_name: "dunlin".into(),
            producer_version: env!("CARGO_PKG_VERSION").into(),
            opset_import: OPSETS.iter().filter(is_used).map(import).collect(),
            graph: Some(GraphProto { name: name.into(), ..self.proto }),
            metadata_props: self.metadata,
        }
    }
}
