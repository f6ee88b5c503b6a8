"""Models, routes, and the values of the gateway.

For example, a user types `qwen3:8b`, and ollama_names.py finds the repository. Its files yield the model's *facts*
(model_facts.py), and the job remembers how it was planned (plan_record.py). Gateways know the result as an exposed
service (gateway.py). Begin with model_facts.py.
"""
