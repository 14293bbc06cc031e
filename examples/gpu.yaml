# An instance with a GPU of its own. It needs the plugin in resource-plugins/, and a node that offers the model.
name: train
task:
  command: [sh, -c, 'echo "training on GPU $CUDA_VISIBLE_DEVICES"; exec sleep 86400']
resources:
  gpu: {prod_count_map: {a100: 1}}
