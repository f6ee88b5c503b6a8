def test_the_demo_neither_awaits_nor_kills_the_pause_process_of_podman(tmp_path):
    if shutil.which("catatonit") is None:
        pytest.skip("catatonit is not installed")
    with subprocess.Popen(["catatonit", "-P"], env=os.environ | {_MARK: str(tmp_path)}) as pause:
        try:
            kill_processes(tmp_path)
            assert pause.poll() is None
        finally:
            pause.kill()
