"""A training that writes given files, and ends when the test says so."""

from tests.integration.programs import sh


def written(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    return directory


def training(node, directory, files):
    """Start the job `train`, and return the function that ends it."""
    written(directory / "out", files)
    script = (
        f"until [ -s {directory}/code ]; do sleep 0.05; done; cp -r {directory}/out .; exit $(cat {directory}/code)"
    )
    job = node.batch(sh(script), name="train")

    def end(code=0):
        (directory / "code").write_text(str(code))
        node.wait_ended(job)

    return end
