# What `make bench NAME=…` and `make faults NAME=…` run. Without NAME they list these.

# `$(call part,DEFAULT,OTHERS)` is the script that the first word of ARGS names, with DATA and the
# other words as its options.
part = $(or $(filter $(2),$(firstword $(ARGS))),$(1)).py $(if $(DATA),--data "$(DATA)") \
	$(if $(filter $(2),$(firstword $(ARGS))),$(wordlist 2,$(words $(ARGS)),$(ARGS)),$(ARGS))

bench-node: setup ## Measure the throughput of a node relative to a bare HTTP server
	$(BIN)/python bench/node/run.py $(ARGS)

bench-step: setup ## Compare an agent's step with a table in Postgres (20 min; 1 min with ARGS="--sizes 100k --formats openai --ways python"), or measure disk and memory (ARGS=footprint)
	$(WITH) postgres,node $(BIN)/python bench/report/$(call part,report,footprint)

bench-overload: setup ## Send three times the capacity to one node and to three, with a second key and probes (needs Go; 4 min; 2 min with ARGS=--quick; medians with ARGS="--turns 6")
	$(BIN)/python bench/cluster/overload.py $(ARGS)

bench-uploads: setup ## Measure small appends on three nodes with and without uploads of 10 MB, and count elections (2.5 min)
	PYTHONPATH=tests:bench/peers $(BIN)/python bench/cluster/uploads.py $(ARGS)

bench-versions: setup ## Compare the speed of this checkout with another commit (REF=COMMIT; needs wrk and Go; 10 min)
	$(BIN)/python bench/cluster/versions.py $(or $(REF),HEAD) $(ARGS)

bench-start: setup ## Compare the CPU time and the memory of a node's start with another commit (REF=COMMIT; 1 min)
	$(BIN)/python bench/cluster/start.py $(or $(REF),HEAD) $(ARGS)

bench-scaling: setup ## Measure how many more steps 3, 5 and 9 nodes take under equal CPU quotas, and plot it (needs root; DATA=FILE for your conversations; 7 min, 2 min with ARGS=--quick)
	$(BIN)/python bench/cluster/scaling.py $(if $(DATA),--data "$(DATA)") $(ARGS)

bench-memory: setup ## Measure the memory of a node with 100,000 contexts, and during an import of 1,000,000 messages (10 min)
	$(BIN)/python bench/node/memory.py $(ARGS)

bench-disk: setup ## Compare the size of the state files with that of the messages (DATA=FILE for your conversations; 3 min)
	$(BIN)/python bench/node/disk.py $(if $(DATA),--data "$(DATA)") $(ARGS)

bench-backup: setup ## Compare a restore with an import, and appends during a backup with others (DATA=FILE for your conversations; ARGS=--quick)
	PYTHONPATH=tests $(WITH) minio $(BIN)/python bench/node/backup.py $(if $(DATA),--data "$(DATA)") $(ARGS)

bench-growth: setup ## Measure whether requests cost more with more messages, contexts or shards (ARGS="messages"; 20 min; needs wrk)
	$(BIN)/python bench/node/growth.py $(ARGS)

bench-sidebar: setup ## Compare a user's list of chats among 1,000,000 with that among 1,000 (2 min; 1.5 GB of disk; ARGS="--contexts 50000")
	$(BIN)/python bench/node/sidebar.py $(ARGS)

bench-search: setup ## Compare appends with and without the search index, and time other requests during searches in 100,000 messages (2 min)
	$(BIN)/python bench/node/search.py $(ARGS)

bench-purge: setup ## Compare the bytes that a purge and an erasure write in a shard of 1,000,000 messages with one of 10,000 (1 min; 500 MB of disk)
	TEST_EFFORT=1 $(BIN)/python -m pytest -q -s tests/storage/test_purge_cost.py $(ARGS)

bench-streaming: setup ## Measure an answer that is saved 400 times, by deltas and whole (2 min; 30 s with ARGS=--quick; DATA=TEXT FILE)
	$(BIN)/python bench/node/streaming.py $(if $(DATA),--data "$(DATA)") $(ARGS)

bench-tokens: setup ## Compare token counts with the original tokenizers (1 min), or with Claude's bills (ARGS=sessions)
	$(BIN)/python bench/tokens/$(call part,comparison,sessions)

bench-agents: setup ## Replay coding runs under the policy agent (2 min), sessions with many tasks (ARGS=tasks), or tool calls (ARGS=identifiers); --help names the DATA
	$(BIN)/python bench/windows/$(call part,coding_runs,tasks identifiers)

bench-recall: setup ## Compare recall with mem0, LangGraph and LlamaIndex, or score notes, recall across chats or search (ARGS=notes, across or queries); --help names the DATA
	$(BIN)/python bench/recall/$(call part,recall,notes across queries)

bench-remembering: setup ## Let a real small model answer from a note and from another chat (2 min; the first run installs 1 GB)
	$(BIN)/python bench/windows/remembering.py

bench-gateway: setup ## Compare the CPU time and the first token of a response with agentic-api and OGX (4 min)
	$(BIN)/python bench/peers/gateways/compare_gateways.py $(ARGS)

bench-acceptance: setup ## Give the windows of many conversations to the SDKs of all providers (2 min; all with ARGS="--full": 30 min)
	PYTHONPATH=tests $(BIN)/python -m formats.replays $(if $(DATA),--data "$(DATA)") $(ARGS)

bench-templates: setup ## Give windows to the chat templates of open models (1 min; downloads them into build/; DATA=FILE for your conversations)
	$(BIN)/python bench/windows/templates.py $(if $(DATA),--data "$(DATA)") $(ARGS)

bench-llama-server: setup ## Hold a conversation with a small model in llama-server, under Gemma 3's template (1 min; downloads 600 MB)
	$(BIN)/python bench/windows/llama_server.py

bench-recordings: setup ## Append the traffic that pydantic-ai, rig or ruby_llm has recorded, and compare each window with its request (DATA="CHECKOUT …"; 1 min each)
	$(BIN)/python bench/windows/fidelity.py $(if $(DATA),--data $(DATA)) $(ARGS)

SEEDS ?= 150
SEED ?= 1

faults-sim: setup ## Simulate clusters under faults, each seed twice (SEEDS=2000 ARGS="--first 1 --events 20000 --once")
	cd tests && ../$(BIN)/python -m simulation run --seeds $(SEEDS) $(ARGS)

faults-sim-replay: setup ## Run one seed of the simulation again, and log its events (SEED=4711)
	cd tests && ../$(BIN)/python -m simulation replay $(SEED) $(ARGS)

faults-sim-mutants: setup ## Plant bugs, and count the seeds until the simulation finds each (ARGS="--seeds 200 vote")
	cd tests && ../$(BIN)/python -m simulation mutants $(ARGS)

faults-mixed-mutants: setup ## Plant bugs where two features meet, and show that the mixed test finds each (1 min)
	$(BIN)/python -m pytest -v tests/mixed/test_planted_bugs.py $(ARGS)

faults-chaos: setup ## Inject faults into real nodes under load, and check every response (ARGS="--seconds 180 --nodes 5")
	$(BIN)/python bench/faults/clusters.py chaos $(ARGS)

faults-crash: setup ## Kill a node under load and cut its power, 100 times each (ARGS="--kills 20")
	$(BIN)/python bench/faults/crash.py $(ARGS)

faults-corruption: setup ## Damage the files of one node of three, and of single nodes, 1,000 times each (ARGS="--faults 100")
	$(BIN)/python bench/faults/corruption.py $(ARGS)

faults-grow: setup ## Grow a development node to 3 and 5 nodes and back to 3 under load (2 min)
	$(BIN)/python bench/faults/clusters.py grow $(ARGS)

faults-behind: setup ## Let a node miss 500,000 messages and catch up by snapshots under load (ARGS="--messages 50000")
	$(BIN)/python bench/faults/clusters.py behind $(ARGS)

faults-largest: setup ## Send the largest form of every route to nodes under a memory limit, alone and 50 at once (needs root; ARGS="getWindow --at-once 10 --nodes 1 --limit 256")
	$(BIN)/python bench/faults/clusters.py largest $(ARGS)

faults-soak: setup ## Run three nodes for an hour with restarts, and check that nothing grows (ARGS="--minutes 12")
	$(BIN)/python bench/faults/soak.py $(ARGS)

faults-archive-chaos: setup ## Kill the node that archives most 50 times under load, and check Postgres for gaps (ARGS="--kills 50"; 5 min)
	$(BIN)/python bench/faults/clusters.py archive-chaos $(ARGS)

faults-monitoring: setup ## Show the dashboard's first screen and the alerts in a real Prometheus: healthy, one node dead, all dead (8 min; ARGS=--quick)
	$(BIN)/python bench/faults/clusters.py monitoring $(ARGS)

faults-erasure: setup ## Erase a message on three nodes while Postgres is down, and search all routes, files and rows for its text (2 min)
	TEST_EFFORT=1 $(WITH) postgres $(BIN)/python -m pytest tests/archive/test_erased_messages.py $(ARGS)

faults-chats: setup ## Compare generated chats with a model: branches, files and erasures, under kills and after both restores (ARGS="--kills 5 --seed 2")
	$(WITH) postgres $(BIN)/python bench/faults/clusters.py chats $(ARGS)
