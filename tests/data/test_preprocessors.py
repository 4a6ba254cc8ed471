"""Preprocessors give the results of scikit-learn and pandas, however the rows are divided into blocks."""

import fractions

import numpy as np
import pyarrow as pa
import pytest

import zmesh

pd = pytest.importorskip("pandas")
reference = pytest.importorskip("sklearn.preprocessing")
pytest.importorskip("polars")

from zmesh import data  # noqa: E402
from zmesh.data import preprocessors  # noqa: E402
from zmesh.data.preprocessor import PreprocessorNotFittedException  # noqa: E402

pytestmark = pytest.mark.slow

NUMBERS = pd.DataFrame(
    {
        "a": [1.5, np.nan, -7, 4, 0, 12, 3],
        "b": np.array([-128, 127, 5, 0, 0, 9, 100], np.int8),
        "constant": 0.1,
        "large": 1e9 + np.arange(7),
    }
)
WORDS = pd.DataFrame({"word": list("cbcacb"), "tags": [["x", "y"], ["y"], [], ["z", "z"], ["y"], ["x"]]})


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init(num_cpus=2):
        yield


def blocks_of(frame):
    return data.from_pandas([frame[:1], frame[1:2], frame[2:]])


def column(ds, name):
    return [np.asarray(row[name]).tolist() for row in ds.take_all()]


@pytest.mark.parametrize("name", ["StandardScaler", "MinMaxScaler", "MaxAbsScaler", "RobustScaler"])
def test_scalers_agree_with_scikit_learn(name):
    scaler = getattr(preprocessors, name)(list(NUMBERS))
    expected = getattr(reference, name)().fit_transform(NUMBERS.astype(float))
    np.testing.assert_allclose(scaler.fit_transform(blocks_of(NUMBERS)).to_pandas(), expected, atol=1e-6)
    np.testing.assert_allclose(scaler.transform_batch(NUMBERS), expected, atol=1e-6)
    assert NUMBERS["a"][0] == 1.5


@pytest.mark.parametrize("norm", ["l1", "l2", "max"])
def test_the_normalizer_agrees_with_scikit_learn(norm):
    frame = NUMBERS[["a", "b"]].fillna(0)
    normalized = preprocessors.Normalizer(["a", "b"], norm).transform(blocks_of(frame)).to_pandas()
    np.testing.assert_allclose(normalized, reference.normalize(frame, norm))


def test_encoders_number_the_categories_in_sorted_order():
    ds, unknown = blocks_of(WORDS), pd.DataFrame({"word": ["a", "new"], "tags": [["x"], ["new"]]})
    ordinal = preprocessors.OrdinalEncoder(["word", "tags"]).fit(ds)
    assert column(ordinal.transform(ds), "word") == [2, 1, 2, 0, 2, 1]
    assert column(ordinal.transform(ds), "tags") == [[0, 1], [1], [], [2, 2], [1], [0]]
    np.testing.assert_equal(list(ordinal.transform_batch(unknown)["word"]), [0, np.nan])
    one_hot = preprocessors.OneHotEncoder(["word"], output_columns=["hot"]).fit(ds)
    assert column(one_hot.transform(ds), "hot") == pd.get_dummies(WORDS["word"]).to_numpy(int).tolist()
    assert one_hot.transform_batch(unknown)["hot"][1].tolist() == [0, 0, 0]
    frequent = preprocessors.OneHotEncoder(["word"], max_categories={"word": 2}).fit_transform(ds)
    assert column(frequent, "word")[:4] == [[0, 1], [1, 0], [0, 1], [0, 0]]
    multi_hot = preprocessors.MultiHotEncoder(["tags"]).fit_transform(ds)
    assert column(multi_hot, "tags")[:4] == [[1, 1, 0], [0, 1, 0], [0, 0, 0], [0, 0, 2]]
    labels = preprocessors.LabelEncoder("word").fit(ds)
    assert column(labels.inverse_transform(labels.transform(ds)), "word") == list(WORDS["word"])
    categories = preprocessors.Categorizer(["word"]).fit(ds)
    assert list(categories.transform_batch(unknown)["word"].cat.codes) == [0, -1]
    assert column(categories.transform(ds), "word") == list(WORDS["word"])


def test_missing_values_are_imputed_and_never_encoded():
    ds = blocks_of(pd.DataFrame({"x": [1, None, 4, 4], "y": ["b", None, "a", None]}))
    with pytest.raises(ValueError, match="'y' has missing values"):
        preprocessors.OneHotEncoder(["y"]).fit(ds)
    assert column(preprocessors.SimpleImputer(["x"]).fit_transform(ds), "x") == [1, 3, 4, 4]
    frequent = preprocessors.SimpleImputer(["x", "y"], "most_frequent").fit_transform(ds)
    assert (column(frequent, "x"), column(frequent, "y")) == ([1, 4, 4, 4], list("baaa"))
    assert column(preprocessors.SimpleImputer(["y"], "constant", "?").transform(ds), "y") == list("b?a?")


def arrow_blocks(**columns):
    table = pa.table(columns)
    return data.from_arrow([table[:2], table[2:]])


@pytest.mark.parametrize("fill", [0.5, -1])
def test_integers_widen_to_hold_the_fill_value(fill):
    ds = arrow_blocks(x=pa.array([1, 2, None, 255], pa.uint8()))
    assert column(preprocessors.SimpleImputer(["x"], "constant", fill).transform(ds), "x") == [1, 2, fill, 255]


def test_a_missing_value_never_becomes_a_number():
    times = pa.array([1, 2, None, 3], pa.timestamp("ns"))
    ds = arrow_blocks(n=[1, 2, None, 4], flag=[True, False, None, True], vector=[[1], [2], None, [4]], time=times)
    joined = preprocessors.Concatenator(["n", "flag"]).transform(ds)
    np.testing.assert_equal(column(joined, "concat_out"), [[1, 1], [2, 0], [np.nan, np.nan], [4, 1]])
    np.testing.assert_equal(column(preprocessors.FeatureHasher(["n"], 1, "h").transform(ds), "h")[2], [np.nan])
    with pytest.raises(ValueError, match="'n' has missing values, which int64 cannot hold"):
        preprocessors.Concatenator(["n"], dtype=np.int64).transform(ds).take_all()
    with pytest.raises(ValueError, match="'vector' has missing vectors"):
        preprocessors.Concatenator(["vector"], flatten=True).transform(ds).take_all()
    with pytest.raises(TypeError, match="'time' holds times"):
        preprocessors.StandardScaler(["time"]).fit(ds)


def test_python_objects_and_arrays_of_several_lengths_are_encoded():
    ds = data.from_items([{"part": fractions.Fraction(1, n), "ids": np.arange(n)} for n in (1, 2)])
    assert column(preprocessors.OneHotEncoder(["part"]).fit_transform(ds), "part") == [[0, 1], [1, 0]]
    assert column(preprocessors.MultiHotEncoder(["ids"]).fit_transform(ds), "ids") == [[1, 0], [1, 1]]


def test_discretizers_agree_with_pandas():
    ds = blocks_of(NUMBERS)
    for discretizer, bins in (
        (preprocessors.UniformKBinsDiscretizer, 3),
        (preprocessors.CustomKBinsDiscretizer, [0, 3, 9]),
    ):
        indexes = discretizer(["a"], bins).fit_transform(ds).to_pandas()["a"]
        np.testing.assert_equal(indexes.to_numpy(float), pd.cut(NUMBERS["a"], bins, labels=False).to_numpy())


def test_a_chain_fits_each_step_to_the_output_of_those_before():
    ds = blocks_of(pd.DataFrame({"x": [0, None, 4], "y": list("aba")}))
    chain = preprocessors.Chain(
        preprocessors.SimpleImputer(["x"]),
        preprocessors.MinMaxScaler(["x"]),
        preprocessors.OneHotEncoder(["y"]),
        preprocessors.Concatenator(["x", "y"], "features", np.float32, flatten=True),
    )
    with pytest.raises(PreprocessorNotFittedException, match="call fit"):
        chain.transform(ds)
    transformed = chain.fit_transform(ds)
    restored = data.Preprocessor.deserialize(chain.serialize())
    chain.fit(data.from_items([{"x": 100, "y": "z"}]))
    features = transformed.take_batch()["features"]
    assert (features.dtype, features.tolist()) == (np.float32, [[0, 1, 0], [0.5, 0, 1], [1, 1, 0]])
    assert restored.transform_batch({"x": np.array([2.0]), "y": np.array(["a"])})["features"][0].tolist() == [0.5, 1, 0]


def test_a_custom_preprocessor_is_fitted_and_applied():
    class Center(data.Preprocessor):
        def _fit(self, ds):
            self.stats_ = ds.aggregate(data.aggregate.Mean("id"))
            return self

        def _transform_numpy(self, batch):
            batch["id"] = batch["id"] - self.stats_["mean(id)"]
            return batch

    assert column(Center().fit_transform(data.range(3)), "id") == [-1, 0, 1]


def test_texts_are_split_and_counted():
    ds = blocks_of(pd.DataFrame({"text": ["b a b", "c b", "a"]}))
    assert column(preprocessors.Tokenizer(["text"]).transform(ds), "text") == [["b", "a", "b"], ["c", "b"], ["a"]]
    counted = preprocessors.CountVectorizer(["text"], max_features=2).fit_transform(ds)
    assert column(counted, "text") == [[2, 1], [1, 0], [0, 1]]
    hashed = column(preprocessors.HashingVectorizer(["text"], 64).transform(ds), "text")
    assert [sorted(filter(None, vector)) for vector in hashed] == [[1, 2], [1, 1], [1]]
    counts = data.from_items([{"a": 1, "b": 2}])
    assert column(preprocessors.FeatureHasher(["a", "b"], 64, "hashed").transform(counts), "hashed") == hashed[:1]


def test_vectors_are_arrays_in_datasets_batches_and_subclasses():
    class Checked(preprocessors.Concatenator):
        def _transform_pandas(self, df):
            assert isinstance(df["kind"].iloc[0], np.ndarray)
            result = super()._transform_pandas(df)
            assert isinstance(result["concat_out"].iloc[0], np.ndarray)
            return result

    rows = [{"x": 0.5, "kind": "b", "other": "a"}, {"x": 1.5, "kind": "a", "other": "a"}]
    for cls in (preprocessors.Concatenator, Checked):
        steps = (
            preprocessors.OneHotEncoder(["kind", "other"]),
            preprocessors.MinMaxScaler(["x"]),
            cls(["x", "kind"], flatten=True),
        )
        chain = preprocessors.Chain(*steps)
        batch = chain.fit_transform(data.from_items(rows)).take_batch()
        frame = chain.transform_batch(pd.DataFrame(rows))
        for name, expected in ("concat_out", [[0, 0, 1], [1, 1, 0]]), ("other", [[1], [1]]):
            assert batch[name].tolist() == [cell.tolist() for cell in frame[name]] == expected
