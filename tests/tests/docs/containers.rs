//! Checks that the container examples stay consistent with the release.

use tests::sources::read_workspace_file;

#[test]
fn container_examples_use_the_image_of_this_release() {
    let image = concat!("kvd:", env!("CARGO_PKG_VERSION"));
    let read = |name| read_workspace_file(&format!("kvd/packaging/containers/{name}"));
    assert!(read("Dockerfile").contains(&format!("-t {image} ")));
    for name in ["compose.yaml", "kubernetes.yaml"] {
        let text = read(name);
        let images: Vec<&str> =
            text.lines().filter_map(|line| line.trim().strip_prefix("image: ")).collect();
        let is_current = |it: &&str| it.ends_with(image) || *it == "*image";
        assert!(images.len() == 2 && images.iter().all(is_current), "{name}: {images:?}");
    }
    let chart = read_workspace_file("kvd/packaging/helm/kvd/Chart.yaml");
    let version = env!("CARGO_PKG_VERSION");
    assert!(chart.ends_with(&format!("version: {version}\nappVersion: {version}\n")), "{chart}");
}
