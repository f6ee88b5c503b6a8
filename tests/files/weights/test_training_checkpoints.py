"""Which checkpoint of a local directory is served."""

import json
import os

import pytest

import gpulayer as gl
from tests.fakes.hub import chat_model


def save(out, step, files=None, *, at=None, **state):
    directory = out / f"checkpoint-{step}"
    directory.mkdir(parents=True)
    usual = chat_model() | {"trainer_state.json": json.dumps({"global_step": step} | state).encode()}
    for name, content in (usual | (files or {})).items():
        if content is not None:
            (directory / name).write_bytes(content)
            os.utime(directory / name, (at or step, at or step))


def served(out):
    request = gl.model(out)
    assert request.body["name"] == out.name
    (note,) = request.notes
    assert request.body["model"].rpartition("/")[2] in note
    return note.removeprefix(f"{out} has no final model, so ")


def test_the_highest_number_is_the_last(tmp_path):
    for step in (9, 100, 30):
        save(tmp_path, step)
    assert served(tmp_path) == "its last checkpoint is served: checkpoint-100"


@pytest.mark.parametrize("state", [None, b'{"global_st'])
def test_a_save_that_was_cut_off_is_skipped(tmp_path, state):
    save(tmp_path, 15)
    save(tmp_path, 30, {"trainer_state.json": state})
    assert served(tmp_path) == "its last complete checkpoint is served: checkpoint-15"


def test_without_trainers_state_the_weights_decide(tmp_path):
    save(tmp_path, 15, {"trainer_state.json": None})
    save(tmp_path, 30, {"trainer_state.json": None, "model.safetensors": chat_model()["model.safetensors"][:-1]})
    assert served(tmp_path).startswith("an earlier checkpoint is served: checkpoint-15; checkpoint-30 is unusable")


@pytest.mark.parametrize(("best", "expected"), [(15, "best checkpoint is served: checkpoint-15"), (5, "checkpoint-30")])
def test_the_best_checkpoint_wins_if_it_is_still_there(tmp_path, best, expected):
    save(tmp_path, 15)
    save(tmp_path, 30, best_model_checkpoint=f"/elsewhere/out/checkpoint-{best}")
    assert served(tmp_path).endswith(expected)


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ({"max_steps": 30, "log_history": [2]}, "checkpoint-30"),  # another training
        ({"max_steps": 500, "log_history": []}, "checkpoint-500"),  # copied in another order
        ({"max_steps": 30, "log_history": [1]}, "checkpoint-500"),  # resumed, and then copied
    ],
)
def test_a_higher_number_that_an_earlier_training_has_left_is_skipped(tmp_path, later, expected):
    save(tmp_path, 500, max_steps=500, log_history=[1, 1])
    save(tmp_path, 30, at=1000, **later)
    choice, doubt = served(tmp_path).split("; ", 1)
    assert choice.endswith(expected)
    assert doubt.startswith(
        "checkpoint-500 seems" if expected == "checkpoint-30" else "checkpoint-30 was written later"
    )


def test_a_final_model_wins_even_if_it_is_broken(tmp_path):
    save(tmp_path, 15)
    for name, content in chat_model().items():
        (tmp_path / name).write_bytes(content)
    assert gl.model(tmp_path).body["model"] == tmp_path.as_uri()
    os.truncate(tmp_path / "model.safetensors", 100)
    with pytest.raises(gl.GpulayerError, match="malformed"):
        gl.model(tmp_path)


def test_unusable_checkpoints_are_explained(tmp_path):
    save(tmp_path, 15, {"model.safetensors": None})
    with pytest.raises(gl.GpulayerError, match="no final model, and checkpoint-15 is unusable: it has no weights"):
        gl.model(tmp_path)
