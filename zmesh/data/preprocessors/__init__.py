"""Built-in preprocessors, with the names and semantics of Ray Data. They require pandas.

Each takes the `columns` to transform, and replaces them unless `output_columns` names new ones. Missing values are
ignored when fitting.
"""

from zmesh.data.preprocessors._combining import Chain, Concatenator
from zmesh.data.preprocessors._discretizers import CustomKBinsDiscretizer, UniformKBinsDiscretizer
from zmesh.data.preprocessors._encoders import Categorizer, LabelEncoder, MultiHotEncoder, OneHotEncoder, OrdinalEncoder
from zmesh.data.preprocessors._imputer import SimpleImputer
from zmesh.data.preprocessors._scalers import MaxAbsScaler, MinMaxScaler, Normalizer, RobustScaler, StandardScaler
from zmesh.data.preprocessors._text import CountVectorizer, FeatureHasher, HashingVectorizer, Tokenizer

__all__ = [
    "Categorizer",
    "Chain",
    "Concatenator",
    "CountVectorizer",
    "CustomKBinsDiscretizer",
    "FeatureHasher",
    "HashingVectorizer",
    "LabelEncoder",
    "MaxAbsScaler",
    "MinMaxScaler",
    "MultiHotEncoder",
    "Normalizer",
    "OneHotEncoder",
    "OrdinalEncoder",
    "RobustScaler",
    "SimpleImputer",
    "StandardScaler",
    "Tokenizer",
    "UniformKBinsDiscretizer",
]
