//! Turns a function on Arrow arrays into a function of SQL, which a rule can insert into a plan.
//!
//! **Invariant**: within a statement, kernels with the same name and result type compute the same.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::mem;
use std::sync::Arc;

use datafusion::arrow::array::{Array as _, ArrayRef, AsArray as _, ListArray};
use datafusion::arrow::compute::cast_with_options;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float64Type};
use datafusion::common::Result;
use datafusion::common::format::DEFAULT_CAST_OPTIONS;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility,
};

type Compute = dyn Fn(&[ColumnarValue]) -> Result<ArrayRef> + Send + Sync;

/// A function without side effects. By default, its result has the type of its first argument, and is null only if an
/// argument is.
pub struct Kernel {
    name: &'static str,
    signature: Signature,
    result_type: Option<DataType>,
    is_nullable: bool,
    compute: Box<Compute>,
}

impl Kernel {
    /// Creates a function that receives its constant arguments as scalars. If all are scalars, it returns one value.
    pub fn new(
        name: &'static str,
        compute: impl Fn(&[ColumnarValue]) -> Result<ArrayRef> + Send + Sync + 'static,
    ) -> Self {
        let signature = Signature::variadic_any(Volatility::Immutable);
        Self { name, signature, result_type: None, is_nullable: false, compute: Box::new(compute) }
    }

    /// Creates a function of its first argument.
    pub fn unary(
        name: &'static str,
        compute: impl Fn(&ArrayRef) -> Result<ArrayRef> + Send + Sync + 'static,
    ) -> Self {
        Self::new(name, move |arguments| compute(&ColumnarValue::values_to_arrays(arguments)?[0]))
    }

    /// Creates a function of two arrays of the same length.
    pub fn binary(
        name: &'static str,
        compute: impl Fn(&ArrayRef, &ArrayRef) -> Result<ArrayRef> + Send + Sync + 'static,
    ) -> Self {
        Self::new(name, move |arguments| {
            let arrays = ColumnarValue::values_to_arrays(arguments)?;
            compute(&arrays[0], &arrays[1])
        })
    }

    /// Creates a function of one float, which also applies to the elements of an array.
    pub fn float(name: &'static str, map: fn(f64) -> f64) -> Self {
        Self::unary(name, move |floats| {
            map_elements(floats, &|floats| {
                let doubles = cast(floats, &DataType::Float64)?;
                Ok(Arc::new(doubles.as_primitive::<Float64Type>().unary::<_, Float64Type>(map)))
            })
        })
    }

    /// Sets the type of the result, to which the computed values are cast.
    pub fn returning(self, result_type: DataType) -> Self {
        Self { result_type: Some(result_type), ..self }
    }

    /// Lets the result be null even if no argument is.
    pub fn nullable(self) -> Self {
        Self { is_nullable: true, ..self }
    }

    /// Returns a call of the function.
    pub fn call(self, arguments: Vec<Expr>) -> Expr {
        ScalarUDF::from(self).call(arguments)
    }

    /// Replaces an expression with a call of the function on it.
    pub fn wrap(self, operand: &mut Expr) {
        *operand = self.call(vec![mem::take(operand)]);
    }

    /// Returns a function that statements can call by name, with these arguments.
    pub fn declare(self, signature: Signature) -> Arc<ScalarUDF> {
        Arc::new(Self { signature, ..self }.into())
    }
}

/// Casts an array, and fails for a value that the target type cannot hold.
pub fn cast(values: &ArrayRef, target: &DataType) -> Result<ArrayRef> {
    Ok(cast_with_options(values, target, &DEFAULT_CAST_OPTIONS)?)
}

/// Applies a function to scalar values, or to the elements of lists.
pub fn map_elements(
    values: &ArrayRef,
    map: &dyn Fn(&ArrayRef) -> Result<ArrayRef>,
) -> Result<ArrayRef> {
    let Some(lists) = values.as_list_opt::<i32>() else { return map(values) };
    let elements = map_elements(lists.values(), map)?;
    let field = Arc::new(Field::new_list_field(elements.data_type().clone(), true));
    Ok(Arc::new(ListArray::try_new(
        field,
        lists.offsets().clone(),
        elements,
        lists.nulls().cloned(),
    )?))
}

impl ScalarUDFImpl for Kernel {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, argument_types: &[DataType]) -> Result<DataType> {
        Ok(self.result_type.as_ref().unwrap_or(&argument_types[0]).clone())
    }

    fn return_field_from_args(&self, call: ReturnFieldArgs) -> Result<FieldRef> {
        let data_type = self.return_type(&[call.arg_fields[0].data_type().clone()])?;
        let is_nullable =
            self.is_nullable || call.arg_fields.iter().any(|field| field.is_nullable());
        Ok(Arc::new(Field::new(self.name, data_type, is_nullable)))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let values = (self.compute)(&call.args)?;
        cast(&values, call.return_type()).map(ColumnarValue::Array)
    }
}

impl fmt::Debug for Kernel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name)
    }
}

impl PartialEq for Kernel {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name && self.result_type == other.result_type
    }
}

impl Eq for Kernel {}

impl Hash for Kernel {
    /// DataFusion merges calls whose names, arguments and hashes are equal, without comparing the functions.
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.name, &self.result_type).hash(hasher);
    }
}
