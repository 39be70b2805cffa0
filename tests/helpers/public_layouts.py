"""Public data sets, rebuilt from their descriptions with tiny pictures. Each gives its files."""

import numpy as np
from tiny_pictures import photos, square, table, voc_box


def mvtec():
    files = photos(f"train/good/{i:03}.png" for i in range(12))
    files |= photos(f"test/{c}/{i:03}.png" for c in ("good", "crack", "hole") for i in range(4))
    for top, name in (2, "crack"), (20, "hole"):
        files |= {f"ground_truth/{name}/{i:03}_mask.png": square(top) for i in range(4)}
    return files | {"license.txt": "CC BY-NC-SA", "readme.txt": "MVTec AD"}


def cub():
    birds = ["001.Albatross", "002.Auklet"]
    names = [f"{bird}/{bird[4:]}_{i:04}_{i + 796}.jpg" for bird in birds for i in range(8)]
    lists = {
        "images": names,
        "image_class_labels": [name[2] for name in names],
        "train_test_split": [i % 2 for i in range(16)],
        "bounding_boxes": ["2.0 2.0 20.0 20.0"] * 16,
        "classes": birds,
    }
    files = {
        f"{k}.txt": "".join(f"{i} {x}\n" for i, x in enumerate(v, 1)) for k, v in lists.items()
    }
    return files | photos(f"images/{name}" for name in names)


def tiny_imagenet():
    ids, files = ["n01443537", "n01629819"], {}
    for name in ids:
        files |= photos(f"train/{name}/images/{name}_{i}.JPEG" for i in range(8))
        boxes = (f"{name}_{i}.JPEG\t0\t10\t31\t28\n" for i in range(8))
        files[f"train/{name}/{name}_boxes.txt"] = "".join(boxes)
    files |= photos(f"{s}/images/{s}_{i}.JPEG" for s in ("val", "test") for i in range(4))
    rows = (f"val_{i}.JPEG\t{ids[i % 2]}\t0\t3\t24\t22\n" for i in range(4))
    return files | {"val/val_annotations.txt": "".join(rows), "wnids.txt": "\n".join(ids)}


def severstal():
    names = [f"{i * 7919 + 0xA002CC93B:09x}.jpg" for i in range(30)]
    rows = [f"{name},{i % 3 + 1},29 12 61 24 93 2" for i, name in enumerate(names[:12])]
    rows.append(f"{names[0]},4,300 5 332 5")
    return (
        photos(f"{('train', 'test')[i >= 24]}_images/{name}" for i, name in enumerate(names))
        | {"train.csv": table("ImageId,ClassId,EncodedPixels", rows)}
        | {"sample_submission.csv": table("ImageId,EncodedPixels,ClassId", [f"{names[-1]},1 9,0"])}
    )


def ade20k():
    files, scenes = {}, []
    for split, short, count in ("training", "train", 8), ("validation", "val", 4):
        for i in range(1, count + 1):
            scenes.append(f"{(name := f'ADE_{short}_{i:08}')} airport_terminal")
            files |= photos([f"images/{split}/{name}.jpg"])
            files[f"annotations/{split}/{name}.png"] = square(2, value=1) + square(20, value=2)
    info = "Idx\tRatio\tTrain\tVal\tName\n1\t0.15\t11664\t1172\twall\n2\t0.1\t6046\t612\tbuilding\n"
    return files | {"objectInfo150.txt": info, "sceneCategories.txt": "\n".join(scenes)}


def ph2():
    files = {"PH2_dataset.xlsx": b"PK\x03\x04"}
    for i in range(2, 12):
        name = f"IMD{i:03}"
        top = f"PH2 Dataset images/{name}/{name}"
        files |= photos([f"{top}_Dermoscopic_Image/{name}.bmp"])
        files[f"{top}_lesion/{name}_lesion.bmp"] = square(4, 20)
        if i % 4 == 0:
            files[f"{top}_roi/{name}_R1_Label4.bmp"] = square(6, 6)
            files[f"{top}_roi/{name}_R2_Label3.bmp"] = square(14, 6)
    return files


def breakhis():
    kinds = {"benign": ("adenosis", "fibroadenoma"), "malignant": ("ductal", "lobular")}
    return photos(
        f"histology_slides/breast/{kind}/SOB/{subtype}/SOB_{subtype[0]}_14-{p}/{zoom}X/"
        f"SOB_{subtype[0]}-14-{p}-{zoom}-{i:03}.png"
        for kind, subtypes in kinds.items()
        for subtype in subtypes
        for p in (22549, 29960)
        for zoom in (40, 100)
        for i in (1, 2)
    )


def mura():
    files = {}
    for split, patients in ("train", range(1, 13)), ("valid", range(13, 19)):
        studies = {
            f"{split}/XR_{('ELBOW', 'WRIST')[p % 2]}/patient{p:05}/study1_{word}/": int(p % 3 == 0)
            for p in patients
            for word in [("negative", "positive")[p % 3 == 0]]
        }
        names = [f"{study}image{i}.png" for study in studies for i in (1, 2)]
        files |= photos(names)
        files[f"{split}_image_paths.csv"] = "".join(f"MURA-v1.1/{name}\n" for name in names)
        rows = (f"MURA-v1.1/{study},{label}\n" for study, label in studies.items())
        files[f"{split}_labeled_studies.csv"] = "".join(rows)
    return files


def glas():
    names = [f"{s}_{i}" for s, n in (("train", 10), ("testA", 4), ("testB", 2)) for i in range(n)]
    files = photos(f"{name}.bmp" for name in names)
    for i, name in enumerate(names):
        glands = (square(5 * k, 4, k + 1) for k in range(3 + i % 4))
        files[f"{name}_anno.bmp"] = sum(glands)
    rows = [
        f"{name},{i // 2}, {('benign', 'malignant')[i % 2]}, x{i % 3}"
        for i, name in enumerate(names)
    ]
    header = "name,patient ID, grade (GlaS), grade (Sirinukunwattana et al. 2015)"
    return files | {"Grade.csv": table(header, rows)}


def kitti_road():
    files = {}
    for kind in ("um", "umm", "uu"):
        for i in range(4):
            for split in ("training", "testing"):
                files |= photos([f"{split}/image_2/{kind}_{i:06}.png"])
                files[f"{split}/calib/{kind}_{i:06}.txt"] = "P0: 7.2e+02 0.0e+00 6.0e+02 0.0e+00"
            for part, side in [("road", 20), *[("lane", 8)] * (kind == "um")]:
                colours = np.dstack([square(0, 32), square(0, 0), square(i + 4, side)])
                files[f"training/gt_image_2/{kind}_{part}_{i:06}.png"] = colours
    return files


def carvana():
    names = [f"{0xCDF5B5D0CE1 * (car + 1):012x}_{i:02}" for car in range(3) for i in range(1, 5)]
    files = photos(f"{('train', 'test')[i >= 8]}/{name}.jpg" for i, name in enumerate(names))
    files |= {f"train_masks/{name}_mask.gif": square(4, 20) for name in names[:8]}
    runs = table("img,rle_mask", [f"{name}.jpg,133 20 165 20" for name in names[:8]])
    cars = table("id,year,make,model", [f"{name[:12]},2014,Acura,TL" for name in names[::4]])
    return files | {"train_masks.csv": runs, "metadata.csv": cars}


def lgg():
    cases = [f"TCGA_{site}_{n}_19960816" for site in ("CS", "DU") for n in (4941, 5393)]
    files = {"data.csv": table("Patient,RNASeqCluster,death01", [f"{c[:12]},2,1" for c in cases])}
    for case in cases:
        for i in range(1, 5):
            files |= photos([f"{case}/{case}_{i}.tif"])
            files[f"{case}/{case}_{i}_mask.tif"] = square(4, 8 * (i % 2))
    return files


def loveda():
    files = {}
    for i in range(24):
        place = f"{('Train', 'Val', 'Test')[i // 8]}/{('Urban', 'Rural')[i % 2]}"
        files |= photos([f"{place}/images_png/{i}.png"])
        if i < 16:
            files[f"{place}/masks_png/{i}.png"] = 1 + square(2, value=1 + i % 6)
    return files


def refuge():
    files = {}
    for name in [
        f"{c}/{c[0].lower()}{i:04}" for c in ("Glaucoma", "Non-Glaucoma") for i in range(5)
    ]:
        files |= photos([f"Training400/{name}.jpg"])
        mask = 255 - square(8, 12, 127) - square(11, 6, 128)
        files[f"Annotation-Training400/Disc_Cup_Masks/{name}.bmp"] = mask
    return files


def odir():
    header = (
        "ID,Patient Age,Patient Sex,Left-Fundus,Right-Fundus,N,D,G,filepath,labels,target,filename"
    )
    rows, names = [], [f"{i}_{eye}.jpg" for eye in ("right", "left") for i in range(8)]
    for n, name in enumerate(names):
        i, own = n % 8, n % 3
        flags = [int(k == own) for k in range(3)]
        rows.append(
            f"{i},69,Female,{i}_left.jpg,{i}_right.jpg,0,1,1,../input/Training Images/{name},"
            f"['{'NDG'[own]}'],\"{flags}\",{name}"
        )
    return photos(f"preprocessed_images/{n}" for n in names) | {"full_df.csv": table(header, rows)}


def padchest():
    names = [f"2053668664013634823614867989{i:04}_k6ga29.png" for i in range(12)]
    lists = ["['normal']", "['pneumonia', ' pleural effusion']", "['pleural effusion']", "nan"]
    rows = [f'{i},{name},0,{i},8398{i // 2},"{lists[i % 4]}","[]"' for i, name in enumerate(names)]
    header = ",ImageID,ImageDir,StudyID,PatientID,Labels,Localizations"
    return photos(f"0/{name}" for name in names) | {"PADCHEST_labels.csv": table(header, rows)}


def levir():
    names = [f"{s}/{{}}/{s}_{i}.png" for s in ("train", "val", "test") for i in range(1, 5)]
    files = photos(name.format(time) for name in names for time in "AB")
    return files | {name.format("label"): square(4) for name in names}


def stanford_dogs():
    breeds = ("n02085620-Chihuahua", "n02085782-Japanese_spaniel")
    names = [f"{breed}/{breed[:9]}_{i}" for breed in breeds for i in range(6)]
    files = photos(f"Images/{name}.jpg" for name in names)
    return files | {f"Annotation/{name}": voc_box() for name in names} | {"train_list.mat": b"MAT"}


def shenzhen():
    names = [f"CHNCXR_{i:04}_{i // 6}" for i in range(12)]
    readings = {f"ClinicalReadings/{name}.txt": "male 45yrs\nnormal" for name in names}
    return photos(f"CXR_png/{name}.png" for name in names) | readings


def idc():
    return photos(
        f"{p}/{c}/{p}_idx5_x{51 * i}_y1101_class{c}.png"
        for p in (10253, 10254, 8863)
        for c in (0, 1)
        for i in range(3)
    )


def clinic_db():
    files = photos(f"PNG/Original/{i}.png" for i in range(1, 11))
    files |= {f"PNG/Ground Truth/{i}.png": square(i) for i in range(1, 11)}
    rows = [f"{i},{i // 4},PNG/Original/{i}.png,PNG/Ground Truth/{i}.png" for i in range(1, 11)]
    return files | {
        "metadata.csv": table("frame_id,sequence_id,png_image_path,png_mask_path", rows),
        "class_dict.csv": table("class_names,r,g,b", ["background,0,0,0", "polyp,255,255,255"]),
    }


def penn_fudan():
    files = {}
    for i, count in enumerate([2, 1, 1, 3, 2, 6, 1, 4, 2, 1], start=1):
        name = f"{('Fudan', 'Penn')[i % 2]}Ped{i:05}"
        files |= photos([f"PNGImages/{name}.png"])
        files[f"PedMasks/{name}_mask.png"] = sum(square(5 * k, 4, k + 1) for k in range(count))
        files[f"Annotation/{name}.txt"] = f'Image filename : "PennFudanPed/PNGImages/{name}.png"'
    return files


def hrf():
    names = [f"{i:02}_{kind}" for i in range(1, 5) for kind in ("h", "g", "dr")]
    files = photos(f"images/{name}.jpg" for name in names)
    files |= {f"manual1/{name}.tif": square(9, 5) for name in names}
    return files | {f"mask/{name}_mask.tif": square(1, 30) for name in names}


def food101():
    names = [f"{c}/{1005649 + 977 * i + len(c)}" for c in ("apple_pie", "ramen") for i in range(8)]
    files = photos(f"images/{name}.jpg" for name in names)
    for split, own in ("train", [n for i, n in enumerate(names) if i % 4]), ("test", names[::4]):
        files[f"meta/{split}.txt"] = "\n".join(own)
        files[f"meta/{split}.json"] = str({"apple_pie": own}).replace("'", '"')
    return files | {"meta/classes.txt": "apple_pie\nramen", "meta/labels.txt": "Apple pie\nRamen"}


def eyepacs():
    names = [f"{i}_{eye}" for i in range(10, 20) for eye in ("left", "right")]
    rows = [f"{name},{i // 2 % 5}" for i, name in enumerate(names)]
    return photos(f"train/{n}.jpeg" for n in names) | {
        "trainLabels.csv": table("image,level", rows)
    }


def open_images():
    names = [f"{0x1EEAF4AED83F9 * (i + 1):016x}" for i in range(10)]
    rows = [f"{n},xclick,/m/0{c},1,0.1,0.5,0.2,0.6,0,1,0" for n in names for c in ("cmf2", "k4j")]
    header = (
        "ImageID,Source,LabelName,Confidence,XMin,XMax,YMin,YMax,IsOccluded,IsTruncated,IsGroupOf"
    )
    return photos(f"validation/{name}.jpg" for name in names) | {
        "validation-annotations-bbox.csv": table(header, rows),
        "class-descriptions-boxable.csv": "/m/0cmf2,Airplane\n/m/0k4j,Car\n",
    }


def rfmid():
    files = {}
    for top, word in ("Training", "Training"), ("Evaluation", "Validation"), ("Test", "Testing"):
        place = f"{top}_Set/{top}_Set"
        files |= photos(
            f"{place}/{word.removesuffix('ing' * (top == 'Test'))}/{i}.png" for i in range(1, 9)
        )
        rows = [f"{i},{int(i % 4 > 0)},{i % 2},{i // 2 % 2},0" for i in range(1, 9)]
        files[f"{place}/RFMiD_{word}_Labels.csv"] = table("ID,Disease_Risk,DR,ARMD,MH", rows)
    return files


def derm7pt():
    pairs = [(f"NEL/NEL{2 * i + 25:03}.JPG", f"NEL/Nel{2 * i + 26:03}.jpg") for i in range(12)]
    kinds = ("clark nevus", "melanoma (in situ)")
    rows = [f"{i + 1},{kinds[i % 2]},{i % 4},absent,{a},{b}" for i, (a, b) in enumerate(pairs)]
    header = "case_num,diagnosis,seven_point_score,pigment_network,clinic,derm"
    files = photos(f"images/{name}" for pair in pairs for name in pair)
    for split, numbers in ("train", range(6)), ("valid", range(6, 8)), ("test", range(8, 12)):
        files[f"meta/{split}_indexes.csv"] = table("indexes", map(str, numbers))
    return files | {"meta/meta.csv": table(header, rows)}


def massachusetts():
    files, rows = {}, []
    for i in range(12):
        name, split = f"{10078660 + 15 * i}_15", ("train", "train", "val", "test")[i % 4]
        image, mask = f"tiff/{split}/{name}.tiff", f"tiff/{split}_labels/{name}.tif"
        files |= photos([image]) | {mask: square(i)}
        rows.append(f"{name},{split},{image},{mask}")
    return files | {
        "metadata.csv": table("image_id,split,tiff_image_path,tif_label_path", rows),
        "label_class_dict.csv": table("name,r,g,b", ["background,0,0,0", "road,255,255,255"]),
    }


def protein_atlas():
    names = [f"000{i}0df0-bbc3-11e8-b2bc-ac1f6b6435d0" for i in range(8)]
    rows = [f"{name},{('16 0', '7 1 2 0', '5', '1')[i % 4]}" for i, name in enumerate(names)]
    colours = ("blue", "green", "red", "yellow")
    files = photos(f"train/{name}_{colour}.png" for name in names for colour in colours)
    return files | {"train.csv": table("Id,Target", rows)}
