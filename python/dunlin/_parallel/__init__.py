"""The implementation of `dunlin.join`. Most of these modules need PyTorch.

The *leader* is the lowest rank in the group; it need not be the process that won the engine's election.
A *late joiner* is a process that joins after training has started, such as the replacement of a failed one. A
*transaction* is a sequence of collectives that all surviving workers either commit or repeat. A *header* is a worker's
description of the operation that it is about to perform. The *engine* is the Rust extension module. A
*slot* holds a parameter and the synchronization state of its gradient.

The modules, in import order:

- `stalls`: reports progress, and the stack of a hung worker
- `forks`: ends the data loader workers of a killed process
- `group`: collectives that survive the failure of a worker
- `sampler`: which worker gets which samples, and the weight of each batch
- `gradient_buffer`: the memory in which a gradient is averaged
- `error_feedback`: the quantization error of a gradient
- `replica`: the joined models, their parameters and their optimizers
- `counters`: finds the script's variables
- `state`: copies a replica's state to another process
- `buffer_sync`: copies the buffers that differ
- `hooks`: observes backward passes and optimizer steps
- `clipping`: detects gradient clipping
- `gradients`: averages gradients
- `overlap`: averages gradients during the backward pass
- `consistency`: detects workers that are out of step or have diverged
- `strategy`, `allreduce`, `averaging`: when and what the workers synchronize
- `session`: joining, late joining and leaving
- `loader`: `Flock.loader`
"""
