"""The PyTorch side of `dunlin.spot.train`. Most modules import PyTorch, so import them lazily.

`building` turns an ordinary model into layers: `splitting` chooses the cuts from its `units` and `dataflow`, and each
layer is a `segment` of the model's own forward pass.

`model` holds what the user passed, and `replica` trains it on behalf of `crates/pipeline`. `step_loss` combines the
losses of the micro-batches. Before training, the leader runs `dependencies`, `profiling` and `verification`, and all
processes of a distributed run compute a `fingerprint`.

A *lane* is a logical worker: lane `i` computes micro-batch `i` of every step, on whichever process holds it.
"""
