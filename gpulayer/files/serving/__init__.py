"""Learn what a model is from its files, without reading its weights.

For example, a repository has several GGUF files. gguf_choice.py picks one, gguf_header.py reads its first bytes, and
model_shapes.py finds the *shape*: the dimensions from which core/serving estimates memory. Begin with model_files.py.
"""
